"""How long a resolver keeps listing a gateway that has lost power, with the group's own zone.

    python benchmarks/dns_failover.py [--rounds 5] [--quick]

Method. Three gateways run in the test Internet, and two of them are the name servers. In each round, one name
server's packets are dropped and its node is killed. A visitor asks the resolver unbound ten times a second,
and the time is taken when the answer first has the other two addresses only. The records' TTL is 5 s.
The rounds run twice: without unbound's `use-caps-for-id`, which is its default, and with it.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))
sys.path.insert(0, str(Path(__file__).parent.parent / "tests" / "support"))

from internet import DOMAIN, GATEWAY, SmallInternet
from msgspec.structs import replace
from waiting import eventually

from colla.api.domains import DomainAddRequest

GATEWAYS = ("vps", "cloud", "attic")
HOST = f"wiki.{DOMAIN}"


async def measure(internet: SmallInternet, rounds: int, resolver_option: str) -> None:
    nodes = await internet.start_group(GATEWAYS[:2], contribution=replace(GATEWAY, name_server=True))
    internet.add_home("attic")
    await internet.add_node("attic")
    ids = {listed.name: listed.node for listed in await nodes["vps"].ask(lambda client: client.list_nodes())}
    name_servers = {f"ns-{ids[name][:6]}.{DOMAIN}": internet.addresses[name] for name in GATEWAYS[:2]}
    internet.delegate(name_servers, resolver_option)
    request = DomainAddRequest(DOMAIN, GATEWAYS, acme_directory=internet.acme_url, dns="zone")
    await nodes["vps"].ask(lambda client: client.add_domain(request))

    async def are_all_serving() -> bool:
        seen = [await node.ask(lambda client: client.list_domains()) for node in nodes.values()]
        return all(
            found and {gateway.status for gateway in found[0].gateways} == {"serving"} for found in seen
        )

    for number in range(rounds):
        await eventually(are_all_serving, "all gateways serve")
        await internet.wait_for_dns(HOST, *GATEWAYS)
        victim = GATEWAYS[number % 2]
        began_s = time.monotonic()
        internet.cut_power(victim)
        others = sorted(internet.addresses[name] for name in GATEWAYS if name != victim)
        while await internet.resolve(HOST) != others:  # noqa: ASYNC110 - this is the measurement
            await asyncio.sleep(0.1)
        print(f"{victim} left the resolver's answer after {time.monotonic() - began_s:.1f} s", flush=True)
        await internet.restore_power(victim)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--quick", action="store_true", help="run two rounds")
    options = parser.parse_args()
    for resolver_option in ("use-caps-for-id: no", "use-caps-for-id: yes"):
        print(resolver_option, flush=True)
        with tempfile.TemporaryDirectory() as directory, SmallInternet(Path(directory)) as internet:
            asyncio.run(measure(internet, 2 if options.quick else options.rounds, resolver_option))


if __name__ == "__main__":
    main()
