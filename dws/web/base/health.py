"""The health checks of gateways, S3 gateways, consoles and web servers. They need no credential."""

import asyncio
from typing import Final

import msgspec

from dws.errors import DwsError
from dws.protocol.messages import Ping
from dws.protocol.urls import DOCTOR, HEALTH, LIVE
from dws.web.base.content.builtin_pages import JSON_HEADERS, RETRY_AFTER
from dws.web.base.content.reasons import refuse
from dws.web.base.link import ClusterLink
from dws.web.server.exchange import Exchange
from dws.web.server.headers import TEXT_HEADERS

#: Many uptime checkers give up after 10 s.
_DOCTOR_TIMEOUT_S: Final = 9.0
_MINIO_LIVE: Final = "/minio/health/live"
#: S3 gateways also answer these paths, for the probes and scripts that were written for MinIO.
MINIO_HEALTH_PATHS: Final = frozenset(
    {_MINIO_LIVE, "/minio/health/ready", "/minio/health/cluster", "/minio/health/cluster/read"}
)


async def readiness_problem(link: ClusterLink) -> str:
    """Return why the process gets no reply from a leading balancer, or "" if it gets one."""
    try:
        await link.lookups.ask(Ping())
    except DwsError as error:
        return str(error)
    return ""


async def _is_cluster_healthy(link: ClusterLink) -> bool:
    try:
        async with asyncio.timeout(_DOCTOR_TIMEOUT_S):
            if await readiness_problem(link):
                return False
            return await link.uptime.is_healthy(link.balancers.endpoints, link.calls.cluster)
    except TimeoutError:
        return False


async def answer_health_check(request: Exchange, path: str, name: str, link: ClusterLink) -> None:
    """Respond to a health check for a process that is ready whenever the balancer replies."""
    if path == DOCTOR:
        send_health(request, name, "" if await _is_cluster_healthy(link) else "unhealthy", as_json=False)
        return
    if path in MINIO_HEALTH_PATHS and "maintenance=true" in request.query_string:
        # At MinIO, 200 promises that the host can be stopped, and 412 says that it cannot.
        text = "this check cannot tell whether the host can be stopped safely; see `dws status`"
        refuse(request, 412, TEXT_HEADERS, text)
        return
    problem = "" if path in (LIVE, _MINIO_LIVE) else await readiness_problem(link)
    accepts_json = "application/json" in request.headers.get("accept", "").lower()
    send_health(request, name, problem, as_json=path == HEALTH or (path == LIVE and accepts_json))


def send_health(request: Exchange, name: str, problem: str, *, as_json: bool) -> None:
    """Send the result of a health check: 503 if there is a problem, and otherwise 200."""
    status, headers = (503, [RETRY_AFTER]) if problem else (200, [])
    request.reason = problem and f"the health check failed: {problem}"
    if as_json:
        body = {"status": "healthy", "server": name}
        if problem:
            body |= {"status": "unhealthy", "reason": problem}
        request.response_bytes(status, [*JSON_HEADERS, *headers], msgspec.json.encode(body))
    else:
        request.response_str(status, [*TEXT_HEADERS, *headers], f"{problem or 'ok'}\n")
