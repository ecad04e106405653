"""The findings of `colla domain check` about DNS that the group maintains: its own zone, or a provider."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from colla.core.domains.registry import GatewayState
from colla.core.node import Core
from colla.http.destinations import is_external_address
from colla.model.domains import DNS_PROVIDER, GroupDomain
from colla.model.findings import Finding, Fix
from colla.node.domains.own_zone import DNS_PORT, list_delegation, look_up, name_server_host

QUERY_TIMEOUT_S = 3.0


async def check_zone_delegation(core: Core, domain: GroupDomain) -> list[Finding]:
    """Return whether resolvers find the group's name servers, and whether each answers this computer."""
    gateways = core.domains.list_gateways(domain)
    servers = [gateway for gateway in gateways if gateway.is_name_server and gateway.addresses]
    entries = [
        core.presence.entry(gateway.node)
        for gateway in gateways
        if gateway.is_online and gateway not in servers
    ]
    if any(entry is not None and entry.announcement.contribution.name_server is True for entry in entries):
        return [Finding("waiting", "gateways", "A name server has not started yet.")]
    hint = "The domain needs two, whose addresses never change."
    fix = _suggest_name_server(core, domain, [gateway for gateway in gateways if gateway not in servers])
    if not servers:
        return [Finding("problem", "delegation", "No gateway is a name server.", hint, (fix,))]
    online = [server for server in servers if server.is_online]
    listed, found = await asyncio.gather(
        look_up(domain.name, "NS"),
        asyncio.gather(*(_check_name_server(core, domain, server) for server in online)),
    )
    records = " and ".join(
        f"{name}. {kind} {data}" for name, _, kind, data in list_delegation(domain, servers)
    )
    if not any(f"{name_server_host(domain, server.node)}." in map(str.lower, listed) for server in servers):
        text = f"{domain.name} is not delegated to the group's name servers."
        delegation = Finding(
            "problem", "delegation", text, f"At the registrar or parent zone, set: {records}"
        )
    else:
        text = f"Resolvers reach the group's name servers. The parent zone should have: {records}"
        delegation = Finding("ok", "delegation", text)
    if len(servers) == 1:
        found.append(Finding("warning", "delegation", "The domain has only one name server.", hint, (fix,)))
    return [delegation, *found]


def _suggest_name_server(core: Core, domain: GroupDomain, candidates: Sequence[GatewayState]) -> Fix:
    """Return how to get one more name server."""
    if not candidates:
        return Fix("add_gateway", domain=domain.name)
    best = max(candidates, key=lambda gateway: (gateway.node == core.identity.node, gateway.is_online))
    return Fix("allow_name_server", node=core.node_name(best.node))


async def _check_name_server(core: Core, domain: GroupDomain, server: GatewayState) -> Finding:
    import dns.asyncquery
    import dns.exception
    import dns.message

    what = f"The name server on {core.node_name(server.node)}"
    if not is_external_address(server.addresses[0]):
        text = f"{what} has an address that is not on the public Internet."
        return Finding(
            "problem", "delegation", text, fixes=(Fix("set_address", node=core.node_name(server.node)),)
        )
    try:
        query = dns.message.make_query(domain.name, "SOA")
        if (await dns.asyncquery.udp(query, server.addresses[0], QUERY_TIMEOUT_S, DNS_PORT)).answer:
            return Finding("ok", "delegation", f"{what} answers this computer.")
    except (dns.exception.DNSException, OSError):
        pass  # This is reported below.
    hint = f"Allow UDP and TCP port 53 of {server.addresses[0]} in its firewall and on its router."
    return Finding("problem", "delegation", f"{what} does not answer this computer.", hint)


async def check_maintained_records(
    core: Core, domain: GroupDomain, resolved: Mapping[str, Sequence[str] | None]
) -> list[Finding]:
    """Return whether the hosts resolve to working gateways. `resolved` has None for a failed lookup."""
    gateways = core.domains.list_gateways(domain)
    provider = domain.settings.provider
    working = [
        address
        for gateway in gateways
        if gateway.is_online and gateway.is_listening
        for address in gateway.addresses
    ]
    wrong = [
        host
        for host, found in resolved.items()
        if not found or any(address not in working for address in found)
    ]
    if not wrong:
        listed = sorted({address for found in resolved.values() for address in found or ()})
        return [Finding("ok", "records", f"DNS lists {', '.join(listed)} for {', '.join(resolved)}.")]
    text = f"DNS does not list only working gateways for {', '.join(wrong)}."
    if domain.settings.dns == DNS_PROVIDER and provider is not None:
        own = sorted(await look_up(provider.name, "A") + await look_up(provider.name, "AAAA"))
        is_current = own and all(address in working for address in own)
        if is_current and any(not set(resolved[host] or ()) & set(own) for host in wrong):
            records = dict.fromkeys(
                f"{host}. with the addresses of {provider.name}. (ALIAS)"
                if host == domain.name
                else f"{host if resolved[host] else f'*.{domain.name}'}. CNAME {provider.name}."
                for host in wrong
            )
            return [
                Finding("problem", "records", text, f"At your DNS provider, set: {' and '.join(records)}")
            ]
    return [Finding("waiting", "records", f"{text} Resolvers may still have older records.")]
