"""What does not work on this host, and on the others."""

import socket
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Final

import urllib3

from dws.cli.setup import host_files, host_service, services, system
from dws.cli.setup.host_plan import this_host
from dws.cli.setup.settings_file import DIRECTORY, settings_of
from dws.cli.upgrade.trial import Problem
from dws.errors import DwsError
from dws.host.overview.health import problems_of, without_full_disks
from dws.host.overview.observe import observe
from dws.host.overview.snapshot import Snapshot
from dws.installation.units import HOST, unit_property
from dws.protocol.messages import ALIVE, AWAY, DEAD
from dws.sdk.client import Client
from dws.settings.resolution import SYSTEM_FILE, Settings

_REQUEST_TIMEOUT_S: Final = 2.0


def is_app(unit: str) -> bool:
    return services.role_of(unit) in ("app", "proxy")


def own_problems(units: Sequence[str]) -> list[Problem]:
    """Return the problems of these services."""
    running = [unit for unit in units if system.is_active(unit)]
    problems = [
        Problem(f"{unit}.service: it has exited", 1 + int(unit_property(unit, "NRestarts") or 0))
        for unit in units
        if unit not in running
    ]
    if HOST in running:
        problems += _problems_of_host()
    if others := [unit for unit in running if unit != HOST]:
        problems += (Problem(f"{unit}.service: it is not ready") for unit in _not_ready(others))
    return problems


def problems_elsewhere(units: Sequence[str]) -> list[str]:
    """Return why the cluster may not do without this host, which runs these services."""
    if host_files.is_host():
        seen = _snapshot()
        others = [host for host in seen.roster.hosts if host != this_host(seen.roster)]
        return [f"{host.name}: {problem}" for host in others for problem in problems_of(host, seen)]
    try:
        status = services.status_of(_settings())
    except DwsError as error:
        return [] if services.BALANCER in units else [str(error)]
    elsewhere = (it for it in status.servers if services.WEBSERVER + it.name not in units)
    dead = (it.name for it in elsewhere if it.state == DEAD)
    away = (it.endpoint for it in status.balancers if it.state == AWAY)
    return [*(f"web server {it} is dead" for it in dead), *(f"the balancer at {it} is away" for it in away)]


def _problems_of_host() -> Iterator[Problem]:
    seen = _snapshot()
    host = this_host(seen.roster)
    nodes = {f"{node.role} {node.name}": node for node in seen.nodes_of(host)}
    for problem in map(Problem, problems_of(host, seen)):
        if (node := nodes.get(problem.subject)) is None:
            yield problem
        else:
            # In a restart loop, the reported problem is often just "it is starting", so show the exits.
            text = f"{problem.subject}: it has exited {node.exits} times" if node.exits > 1 else problem.text
            yield Problem(text, node.exits, node.is_preparing)
    if seen.status is None:
        yield Problem(f"no balancer answers: {seen.error}")
    if (report := seen.reports.get(host.id)) and not report.is_up:
        yield Problem("the host is still starting")


def _not_ready(units: Sequence[str]) -> list[str]:
    settings = _settings()
    with services.client_for(settings, _REQUEST_TIMEOUT_S) as client:
        return [unit for unit in units if not _is_ready(unit, settings, client)]


def _is_ready(unit: str, settings: Settings, client: Client) -> bool:
    """Return True if the service of an app or of a separate node works."""
    try:
        if is_app(unit):
            return any(app.state == ALIVE and app.name in _app_names(unit) for app in client.status().apps)
        if unit == services.GATEWAY and (plain := services.Front.of(services.gateway_values(settings)).plain):
            with urllib3.PoolManager(timeout=_REQUEST_TIMEOUT_S, retries=False) as pool:
                return pool.request("GET", f"{plain.url('http')}/_dws/readyz").status == HTTPStatus.OK
        if unit == services.BALANCER or unit.startswith(services.WEBSERVER):
            alive = {services.WEBSERVER + it.name for it in client.status().servers if it.state == ALIVE}
            return unit == services.BALANCER or unit in alive
    except (urllib3.exceptions.HTTPError, DwsError):
        return False
    return system.is_active(unit)


def _app_names(unit: str) -> set[str]:
    """Return the names that a dws-app@ or dws-proxy@ service may have in the cluster's status."""
    name = f"{unit.partition('@')[2]}-{socket.gethostname().partition('.')[0]}"
    return {name, f"proxy-{name}"}


def _snapshot() -> Snapshot:
    with host_service.open_roster(_REQUEST_TIMEOUT_S) as store:
        return without_full_disks(observe(store, DIRECTORY.roster()))


def _settings() -> Settings:
    return settings_of(system.read(SYSTEM_FILE))
