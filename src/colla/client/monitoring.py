"""Client calls for incidents, resource usage and the metrics endpoint. Each can raise `CollaError`."""

from __future__ import annotations

from urllib.parse import quote

from colla.api import monitoring
from colla.client.client import Client


async def get_uptime(client: Client, name: str) -> monitoring.UptimeResponse:
    """Return the incidents of a service and its uptime on each of the last 90 days."""
    return await client._call("GET", f"services/{quote(name, safe='')}/uptime", monitoring.UptimeResponse)


async def get_usage(
    client: Client, service: str = "", period: monitoring.UsagePeriod = "hour"
) -> monitoring.StatsResponse:
    """Return the resource usage of the nodes, and of one service or all, with its history over `period`."""
    query = {"service": service, "period": period}
    return await client._call("GET", "stats", monitoring.StatsResponse, query=query)


async def get_metrics_endpoint(client: Client) -> monitoring.MetricsEndpointInfo:
    """Return where the node serves `/metrics`, with the token if it serves other computers."""
    return await client._call("GET", "metrics-endpoint", monitoring.MetricsEndpointInfo)


async def enable_metrics_endpoint(
    client: Client, listen: str, *, rotate: bool = False
) -> monitoring.MetricsEndpointInfo:
    """Serve `/metrics` on `listen` (`ADDRESS:PORT`) to anyone who has the token, also after a restart."""
    request = monitoring.MetricsEndpointRequest(listen, rotate)
    return await client._call("POST", "metrics-endpoint", monitoring.MetricsEndpointInfo, request)


async def disable_metrics_endpoint(client: Client) -> monitoring.MetricsEndpointInfo:
    """Close the endpoint of `enable_metrics_endpoint`, and delete its token."""
    return await client._call("DELETE", "metrics-endpoint", monitoring.MetricsEndpointInfo)
