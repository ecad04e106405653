"""The acts of the demo, in order. Each injects one fault and waits until the group has recovered.

An act records its measurements in an `ActResult`. A wait that times out fails the demo. The nodes to kill are
chosen from the current placement and are never fixed in advance.
"""

from __future__ import annotations

import asyncio
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from colla.api.members import GroupStatusResponse
from colla.api.services import WhyResponse
from colla.model.errors import CollaError
from demo.cluster import LAPTOP, REPAIR_TIMEOUT_S, REPLICAS, DemoCluster
from demo.metrics import APP, SITE, ActResult, TotalOutage
from demo.observer import MASTER_CHANGED, MASTER_ELECTED, find_service, list_running_nodes
from demo.wiki_act import KILLS, WIKI, write_during_failovers

REPLICA_TARGET_S, MASTER_TARGET_S = 6.0, 8.0
NOTES = "notes"
FINAL_LOAD_S = 2.0
"""How long the load continues after the last act, so that clients also observe the cold start."""


async def begin_act(cluster: DemoCluster, name: str, target_s: float | None = None) -> ActResult:
    """Print the title of a new act and return the record for its measurements."""
    cluster.screen.print_act_title(name)
    act = ActResult(name, time.time(), target_s=target_s)
    cluster.acts.append(act)
    return act


async def kill_and_await_recovery(cluster: DemoCluster, act: ActResult, *names: str) -> None:
    """Kill the named nodes at once, and measure the time until the services have recovered without them."""
    affected = [item.name for item in cluster.status.services if item.active and item.master in names]
    act.started_s = killed_s = await cluster.kill(*names)
    cluster.screen.print_line(f"Killed {' and '.join(names)}.", "bold red", killed_s)
    recovery = asyncio.create_task(cluster.wait_for_replicas(killed_s))
    act.detected_s = await cluster.wait_until_offline(names, killed_s) - killed_s
    act.recovered_s = await recovery
    await cluster.wait_for_masters()
    act.ended_s = time.time()
    takeovers = [
        cluster.timeline.find_first(MASTER_ELECTED, killed_s, service=name)
        or cluster.timeline.find_first(MASTER_CHANGED, killed_s, service=name)
        for name in affected
    ]
    known = [item for item in takeovers if item is not None]
    act.taken_over_s = max(known) - killed_s if known else None
    summary = (
        f"All replicas are replaced after {act.recovered_s:.1f} s."
        if act.recovered_s
        else "The remaining nodes already run all the replicas that they can."
    )
    cluster.screen.print_line(summary, "bold green")


def pick_victim(cluster: DemoCluster, score: Callable[[str, GroupStatusResponse], float]) -> str:
    """Return the name of the running, contributing node with the highest score."""
    view = cluster.status
    return max((item.name for item in cluster.contributors), key=lambda name: (score(name, view), name))


def count_dependent_services(cluster: DemoCluster, name: str, view: GroupStatusResponse) -> int:
    """Count the services that would have too few replicas without the node `name`."""
    return sum(
        name in node_names and len(node_names) <= item.desired_replicas
        for item in view.services
        if item.active and (node_names := list_running_nodes(item, cluster.nodes))
    )


def count_mastered_services(name: str, view: GroupStatusResponse) -> int:
    """Count the active services whose master is the node `name`."""
    return sum(item.master == name for item in view.services if item.active)


async def kill_wiki_primaries(cluster: DemoCluster) -> None:
    """Kill the wiki's primary repeatedly under writes, and count the acknowledged writes that are lost."""
    act = await begin_act(cluster, f"Kill the wiki's primary {KILLS} times")
    cluster.wiki_writes = await write_during_failovers(cluster)
    cluster.screen.print_line(
        str(cluster.wiki_writes), "bold red" if cluster.wiki_writes.lost else "bold green"
    )
    await cluster.restart(*(item.name for item in cluster.nodes.values() if not item.is_on))
    # The later acts kill more nodes at once than a volume's quorum can tolerate.
    await cluster.laptop.run_colla("stop", WIKI)
    await cluster.wait_for_replicas(time.time())
    act.ended_s = time.time()


async def kill_replica_node(cluster: DemoCluster) -> None:
    """Kill a node that runs replicas and is the master of as few services as possible."""
    act = await begin_act(cluster, "Kill a replica's node", REPLICA_TARGET_S)
    victim = pick_victim(
        cluster,
        lambda name, view: (
            count_dependent_services(cluster, name, view) - 10 * count_mastered_services(name, view)
        ),
    )
    await kill_and_await_recovery(cluster, act, victim)
    await cluster.restart(victim)


async def kill_master_node(cluster: DemoCluster) -> None:
    """Kill a node that is the master of a service, preferring one that also runs replicas."""
    act = await begin_act(cluster, "Kill a master's node", MASTER_TARGET_S)
    cluster.screen.print_line(
        "A master is the node that places a service's replicas. Another node must take over."
    )
    victim = pick_victim(
        cluster,
        lambda name, view: (
            10 * bool(count_mastered_services(name, view)) + count_dependent_services(cluster, name, view)
        ),
    )
    await kill_and_await_recovery(cluster, act, victim)
    await cluster.restart(victim)


async def kill_two_nodes(cluster: DemoCluster) -> None:
    """Kill a master's node and another node that runs replicas at the same time."""
    act = await begin_act(cluster, "Kill two nodes at once", MASTER_TARGET_S)
    master = pick_victim(
        cluster,
        lambda name, view: (
            10 * bool(count_mastered_services(name, view)) + count_dependent_services(cluster, name, view)
        ),
    )
    other = pick_victim(
        cluster, lambda name, view: -1 if name == master else count_dependent_services(cluster, name, view)
    )
    await kill_and_await_recovery(cluster, act, master, other)
    await cluster.restart(master, other)


async def kill_all_but_one(cluster: DemoCluster) -> None:
    """Kill nodes one by one, waiting for recovery each time, until one contributing node is left."""
    for _ in range(3):
        act = await begin_act(
            cluster, f"Kill another node ({len(cluster.contributors) - 1} left)", REPLICA_TARGET_S
        )
        await kill_and_await_recovery(
            cluster,
            act,
            pick_victim(
                cluster,
                lambda name, view: (
                    count_dependent_services(cluster, name, view) + count_mastered_services(name, view)
                ),
            ),
        )
    act = await begin_act(cluster, "Kill one of the last two nodes", REPLICA_TARGET_S)
    await kill_and_await_recovery(
        cluster, act, pick_victim(cluster, lambda name, view: count_mastered_services(name, view))
    )


async def manage_on_one_node(cluster: DemoCluster) -> None:
    """Create, update, deactivate, activate and remove a service while only one node contributes."""
    act = await begin_act(cluster, "Manage a service on one node")
    directory = cluster.root / "services" / NOTES
    directory.mkdir(exist_ok=True)
    for verb, arguments in (
        ("created", ("deploy", str(directory), "--name", NOTES, "--replicas", "1")),
        ("updated", ("deploy", str(directory), "--name", NOTES, "--replicas", "1")),
    ):
        (directory / "index.html").write_text(f"notes, {verb}\n")
        await cluster.laptop.run_colla(*arguments)
        await _wait_for_notes(cluster, f"notes, {verb}\n")
        cluster.screen.print_detail(f"The service {NOTES} is {verb} and responds.", "green")
    await cluster.laptop.run_colla("stop", NOTES)
    await cluster.observer.wait_for(
        f"{NOTES} to be inactive",
        lambda view: (
            (found := find_service(view, NOTES)) is not None and not found.active and not found.locations
        ),
        REPAIR_TIMEOUT_S,
    )
    await cluster.laptop.run_colla("start", NOTES)
    await _wait_for_notes(cluster, "notes, updated\n")
    cluster.screen.print_detail(f"The service {NOTES} is deactivated and activated again.", "green")
    await cluster.laptop.run_colla("rm", NOTES, "--yes")
    await cluster.observer.wait_for(
        f"{NOTES} to be removed", lambda view: find_service(view, NOTES) is None, REPAIR_TIMEOUT_S
    )
    cluster.screen.print_line(
        f"The service {NOTES} was created, updated, stopped, started and removed.", "green"
    )
    act.ended_s = time.time()


async def _wait_for_notes(cluster: DemoCluster, expected: str) -> None:
    """Poll the gateway until it returns `expected`.

    A replica of the old version may respond until it stops.
    """
    deadline = time.monotonic() + REPAIR_TIMEOUT_S
    while True:
        with suppress(OSError):
            if await asyncio.to_thread(_fetch, cluster.gateway, NOTES) == expected:
                return
        if time.monotonic() > deadline:
            raise CollaError(
                "timeout", f"{NOTES} did not respond with {expected!r} within {REPAIR_TIMEOUT_S:.0f} s."
            )
        await asyncio.sleep(0.1)


def _fetch(gateway: str, service: str) -> str:
    request = urllib.request.Request(f"http://{gateway}/index.html", headers={"Host": f"{service}.localhost"})
    with urllib.request.urlopen(request, timeout=5) as response:
        return str(response.read().decode())


async def restart_killed_nodes(cluster: DemoCluster) -> None:
    """Restart all killed nodes and wait for the services to scale back up."""
    act = await begin_act(cluster, "Restart the killed nodes")
    dead = [item.name for item in cluster.nodes.values() if not item.is_on]
    await cluster.restart(*dead)
    await cluster.wait_for_replicas(act.started_s)
    act.ended_s = time.time()
    act.recovered_s = act.ended_s - act.started_s
    cluster.screen.print_line(
        f"All nodes are online, and both services have {REPLICAS} replicas again.", "bold green"
    )


async def drain_and_refuse(cluster: DemoCluster) -> None:
    """Drain a node, then let its owner refuse other members' services, and check that this is obeyed."""
    act = await begin_act(cluster, "Drain a node")
    name = pick_victim(
        cluster,
        lambda name, view: (
            (cluster.nodes[name].owner != "ana") * (1 + count_dependent_services(cluster, name, view))
        ),
    )
    owner = cluster.nodes[name].owner
    cluster.screen.print_line(f"{owner} runs `colla node drain` on {name}.")
    await cluster.nodes[name].run_colla("node", "drain", "--timeout", str(REPAIR_TIMEOUT_S))
    act.recovered_s = await cluster.wait_for_replicas(act.started_s)
    act.ended_s = time.time()
    cluster.screen.print_line(f"{name} is empty. Its replicas now run on other nodes.", "bold green")

    act = await begin_act(cluster, "Refuse other members' services")
    cluster.screen.print_line(f"{owner} runs `colla node contribute --own-only` on {name}.")
    await cluster.nodes[name].run_colla("node", "contribute", "--own-only")
    await cluster.nodes[name].run_colla("node", "resume")
    node_count = len(cluster.contributors)
    await cluster.laptop.run_colla("scale", SITE, str(node_count), "--no-wait")
    cluster.screen.print_line(f"ana scales {SITE} to {node_count} replicas, one for each contributing node.")
    await cluster.observer.wait_for(
        f"{node_count - 1} replicas of {SITE}",
        lambda view: cluster.count_replicas(SITE, view) >= node_count - 1,
        REPAIR_TIMEOUT_S,
    )
    reason = await _fetch_refusal_reason(cluster, name)
    cluster.screen.print_line(
        f"{SITE} gets only {node_count - 1}. `colla why {SITE}` explains: {name}: {reason}", "yellow"
    )
    found = find_service(cluster.status, SITE)
    if found is not None and name in list_running_nodes(found, cluster.nodes):
        raise CollaError("not_obeyed", f"{name} runs {SITE} although its owner refuses it.")
    await cluster.laptop.run_colla("scale", SITE, str(REPLICAS), "--no-wait")
    await cluster.nodes[name].run_colla("node", "contribute", "--no-own-only")
    act.ended_s = time.time()


async def _fetch_refusal_reason(cluster: DemoCluster, name: str) -> str:
    deadline = time.monotonic() + REPAIR_TIMEOUT_S
    while True:
        async with cluster.laptop.open_client() as client:
            report: WhyResponse = await client.explain_placement(SITE)
        for line in report.nodes:
            if line.node == name and line.reason:
                return f"{line.status}, {line.reason}"
        if time.monotonic() > deadline:
            raise CollaError("no_reason", f"`colla why {SITE}` gives no reason for {name}.")
        await asyncio.sleep(0.2)


async def kill_all_nodes(cluster: DemoCluster) -> None:
    """Simulate a power failure of all nodes, including the laptop, followed by a cold start."""
    act = await begin_act(cluster, "Kill all nodes and restart them")
    outage = TotalOutage(time.time())
    cluster.outages.append(outage)
    act.started_s = outage.from_s = await cluster.kill(*cluster.nodes)
    cluster.screen.print_line("Killed all six nodes.", "bold red", outage.from_s)
    names = list(cluster.nodes)
    await asyncio.gather(*(cluster.nodes[name].start_node() for name in names))
    restarted_s = time.time()
    cluster.screen.print_detail("All nodes are restarted.")
    outage.until_s = await cluster.observer.wait_for(
        "a running replica of both services",
        lambda view: all(
            (found := find_service(view, name)) is not None and list_running_nodes(found, cluster.nodes)
            for name in (SITE, APP)
        ),
        REPAIR_TIMEOUT_S,
    )
    await cluster.wait_for_replicas(restarted_s)
    act.ended_s = time.time()
    act.recovered_s = act.ended_s - restarted_s
    cluster.screen.print_line(
        f"Both services have recovered {act.recovered_s:.1f} s after the last node started.", "bold green"
    )
    await asyncio.sleep(FINAL_LOAD_S)


ACTS = (
    kill_wiki_primaries,
    kill_replica_node,
    kill_master_node,
    kill_two_nodes,
    kill_all_but_one,
    manage_on_one_node,
    restart_killed_nodes,
    drain_and_refuse,
    kill_all_nodes,
)


def format_keep_instructions(root: Path, gateway: str) -> list[str]:
    """Return instructions for inspecting and stopping a group that `--keep` left running."""
    laptop = root / LAPTOP
    return [
        f"The group keeps running. Inspect it through the laptop: colla status --home {laptop}",
        f"  colla why {SITE} --home {laptop}",
        f"  http://{SITE}.localhost:{gateway.rpartition(':')[2]}/ in a browser",
        f"  curl -H 'Host: {APP}.localhost' http://{gateway}/",
        f"Stop it: for home in {root}/*/demo; do colla down --home $(dirname $home); done; rm -r {root}",
    ]
