"""Runs the demo: builds the group, runs the acts, prints the measurements and cleans up."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from colla.cli.output import CommandOutput
from colla.model.errors import CollaError
from colla.project.deploy_plan import STATIC, DeployOptions, plan_deploy
from demo.acts import ACTS, format_keep_instructions
from demo.cluster import DemoCluster, create_root_directory, list_site_paths
from demo.metrics import (
    SITE,
    DemoResult,
    list_missed_targets,
    print_report,
    sum_outage_s,
    summarize_acts,
    summarize_requests,
)

LOG_READ_INTERVAL_S = 0.5


async def run_demo(
    out: CommandOutput, election: str, site: Path | None, *, keep: bool, verbose: bool = False
) -> None:
    """Run all acts and print the report.

    Args:
        election: The group's election method, `hashing` or `contention`.
        site: A website to deploy instead of the generated one.
        keep: Leave the group running after a successful demo.
        verbose: Print the event log.
    Raises:
        CollaError: If a service or an acknowledged write is lost, or a request fails while a replica is
            running.
    """
    started_s = time.time()
    if site is not None:
        site = _validate_site(site)
    cluster = DemoCluster(create_root_directory(), election, site, quiet=out.json, verbose=verbose)
    cluster.screen.get_status = lambda: cluster.observer.latest
    cluster.screen.format_counts = lambda: _format_counts(cluster)
    try:
        await _run_acts(cluster)
        result = _build_result(cluster, time.time() - started_s)
        _print_result(out, result, verbose=verbose)
        _check_result(result)
        out.note(f"Both services survived every fault. The demo took {result.took_s:.0f} s.", "bold green")
    except asyncio.CancelledError:
        await cluster.close(keep=False)
        cluster.remove_files()
        raise
    except BaseException:
        await cluster.close(keep=False)
        out.note(f"The nodes' logs and data are kept in {cluster.root}")
        raise
    await cluster.close(keep=keep)
    if not keep:
        cluster.remove_files()
        return
    for line in format_keep_instructions(cluster.root, cluster.gateway):
        out.note(line)


def _validate_site(site: Path) -> Path:
    """Check that `site` is a usable website before any node starts, and return its absolute path."""
    plan = plan_deploy(site, DeployOptions(name=SITE))
    if plan.specification.environment != STATIC:
        hint = "Choose a directory with an index.html."
        raise CollaError("not_a_site", f"{site} is {plan.description}, not a website.", hint)
    list_site_paths(site)
    return site.resolve()


async def _run_acts(cluster: DemoCluster) -> None:
    cluster.screen.open()
    reader = asyncio.create_task(_read_log_forever(cluster))
    try:
        cluster.screen.print_act_title("Start a group of six nodes")
        await cluster.create_group()
        await cluster.deploy_services()
        for act in ACTS:
            await act(cluster)
        await cluster.stop_load()
    finally:
        reader.cancel()
        cluster.screen.close()


def _check_result(result: DemoResult) -> None:
    """Raise `CollaError` if a write was lost or a request failed.

    A lost service has already failed its act.
    """
    if result.wiki_writes.lost:
        raise CollaError("writes_lost", str(result.wiki_writes))
    if not result.total.sent:
        raise CollaError("no_requests", "The load generator sent no requests, so the demo measured nothing.")
    if result.total.failed:
        text = f"{result.total.failed} of {result.total.sent} requests failed while a replica was running."
        raise CollaError("requests_failed", text)


async def _read_log_forever(cluster: DemoCluster) -> None:
    while True:
        cluster.log.read()
        await asyncio.sleep(LOG_READ_INTERVAL_S)


def _format_counts(cluster: DemoCluster) -> str:
    counted = summarize_requests(cluster.log.records, 0.0, float("inf"), cluster.outages)
    if not counted.sent:
        return ""
    return f"{counted.sent} requests, {counted.failed} failed, p99 {counted.p99_ms:.0f} ms"


def _build_result(cluster: DemoCluster, took_s: float) -> DemoResult:
    act_stats = summarize_acts(cluster.acts, cluster.log, cluster.outages)
    total = summarize_requests(cluster.log.records, 0.0, float("inf"), cluster.outages)
    outage_s = sum_outage_s(cluster.outages)
    return DemoResult(
        tuple(cluster.acts),
        tuple(act_stats),
        total,
        outage_s,
        tuple(list_missed_targets(cluster.acts)),
        took_s,
        cluster.wiki_writes,
    )


def _print_result(out: CommandOutput, result: DemoResult, *, verbose: bool) -> None:
    if out.json:
        out.print_json(result)
        return
    print_report(out, result.acts, result.act_stats, result.total, result.outage_s, verbose=verbose)
    out.print_text(str(result.wiki_writes))
    for text in result.missed_targets:
        out.print_text(f"Missed a recovery target: {text}", "yellow")
