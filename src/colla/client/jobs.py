"""The calls of the local API for scheduled jobs and one-off commands. All raise `CollaError`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from urllib.parse import quote

from colla.api.jobs import JobListResponse, JobStartedResponse, OneOffInput, OneOffRequest, SetJobRequest
from colla.api.services import ServiceChangeResponse, ServiceExecOutput
from colla.client.client import Client


def _build_path(service: str, *segments: str) -> str:
    return "/".join(quote(one, safe="") for one in ("services", service, *segments))


async def list_jobs(client: Client, service: str) -> JobListResponse:
    """Return the jobs of a service, with their latest runs."""
    return await client._call("GET", _build_path(service, "jobs"), JobListResponse)


async def set_job(client: Client, service: str, job: str, request: SetJobRequest) -> ServiceChangeResponse:
    """Add or replace a job."""
    return await client._call("POST", _build_path(service, "jobs", job), ServiceChangeResponse, request)


async def remove_job(client: Client, service: str, job: str) -> ServiceChangeResponse:
    """Remove a job."""
    return await client._call("DELETE", _build_path(service, "jobs", job), ServiceChangeResponse)


async def start_job(client: Client, service: str, job: str) -> JobStartedResponse:
    """Start a job now, without waiting for its end."""
    return await client._call("POST", _build_path(service, "jobs", job, "runs"), JobStartedResponse)


async def force_job_failover(client: Client, service: str) -> ServiceChangeResponse:
    """Let a service's jobs continue without the voters that are offline."""
    return await client._call("POST", _build_path(service, "job-failover"), ServiceChangeResponse)


def run_once(client: Client, service: str, request: OneOffRequest) -> AsyncIterator[ServiceExecOutput]:
    """Run a one-off command and yield its output. The last item holds the exit code or an error."""
    return client._stream_json_lines("POST", _build_path(service, "run"), ServiceExecOutput, request)


async def send_input(client: Client, service: str, typed: OneOffInput) -> None:
    """Pass input to a one-off command. This waits for as long as the command leaves earlier input unread."""
    async for _ in client._stream_response("POST", _build_path(service, "run-input"), typed, None):
        pass
