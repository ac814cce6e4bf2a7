"""`dws upgrade`: build a new environment, switch to it, and return to the old one if the host fails."""

import os
import shutil
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

import click
import msgspec
import urllib3

from dws.cli import exits, output, prompts
from dws.cli.session import Session, pass_session
from dws.cli.setup import host_files, host_service, system
from dws.cli.setup import options as flags
from dws.cli.setup.host_plan import this_host
from dws.cli.setup.settings_file import DIRECTORY, settings_of
from dws.cli.upgrade.probe import Description, describe
from dws.cli.upgrade.trial import Problem, Trial, Verdict
from dws.errors import ConfigError, DwsError, Refused
from dws.host.overview.health import problems_of, without_full_disks
from dws.host.overview.observe import observe
from dws.host.overview.snapshot import Snapshot
from dws.installation import units
from dws.installation.building import NewEnvironment, new_environment
from dws.installation.environments import Environments
from dws.installation.repair import only_change, put_into_use
from dws.installation.sources import Source
from dws.installation.units import HOST, unit_property
from dws.protocol.messages import ALIVE, AWAY, DEAD
from dws.sdk.client import Client
from dws.settings.resolution import SYSTEM_FILE, Settings

_POLL_S: Final = 0.5
_PROGRESS_EVERY_S: Final = 15.0
_REQUEST_TIMEOUT_S: Final = 2.0


def is_app(unit: str) -> bool:
    return system.role_of(unit) == "app"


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
        status = system.status_of(_settings())
    except DwsError as error:
        return [] if system.BALANCER in units else [str(error)]
    elsewhere = (it for it in status.servers if system.WEBSERVER + it.name not in units)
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
    with system.client_for(settings, _REQUEST_TIMEOUT_S) as client:
        return [unit for unit in units if not _is_ready(unit, settings, client)]


def _is_ready(unit: str, settings: Settings, client: Client) -> bool:
    """Return True if the service of an app or of a separate node works."""
    try:
        if is_app(unit):
            name = f"{unit.partition('@')[2]}-{socket.gethostname().partition('.')[0]}"
            return any(app.state == ALIVE and app.name == name for app in client.status().apps)
        if unit == system.GATEWAY and (plain := system.Front.of(system.gateway_values(settings)).plain):
            with urllib3.PoolManager(timeout=_REQUEST_TIMEOUT_S, retries=False) as pool:
                return pool.request("GET", f"{plain.url('http')}/_dws/readyz").status == HTTPStatus.OK
        if unit == system.BALANCER or unit.startswith(system.WEBSERVER):
            alive = {system.WEBSERVER + it.name for it in client.status().servers if it.state == ALIVE}
            return unit == system.BALANCER or unit in alive
    except (urllib3.exceptions.HTTPError, DwsError):
        return False
    return system.is_active(unit)


def _snapshot() -> Snapshot:
    with host_service.open_roster(_REQUEST_TIMEOUT_S) as store:
        return without_full_disks(observe(store, DIRECTORY.roster()))


def _settings() -> Settings:
    return settings_of(system.read(SYSTEM_FILE))


@click.command(
    epilog="""\b
Examples:
  dws upgrade ./dws_cluster-0.9.0-py3-none-any.whl
  dws upgrade https://git.example.org/team/dws.git@v0.9.0
""",
)
@click.argument("source", metavar="WHEEL_OR_GIT_URL")
@click.option("--force", is_flag=True, help="Upgrade even while another host is down.")
@click.option("--python", metavar="PROGRAM", help="Change to this Python.  [default: the current one]")
@prompts.yes_option
@pass_session
def upgrade(session: Session, /, source: str, force: bool, python: str | None, yes: bool) -> int:
    """Install another version of dws on this host, while it serves.

    Run it as root, on one host at a time. It builds a new Python environment with the packages that you have
    added, checks it, restarts the services with it, and waits until the host is healthy. If that fails or is
    interrupted, the host returns to the previous version. If the new version converts the data, so that there
    is no way back, the command asks first.
    """
    flags.refuse_client_flags(session.flags, "upgrade")
    wanted = Source.parse(source)
    if (interpreter := shutil.which(python or sys.executable)) is None:
        raise ConfigError(f"--python: there is no program {python}")
    system.check_host("upgrade")
    # The services must be able to read the new files, and must not be able to change them.
    os.umask(0o022)
    with only_change(), system.only_setup():
        environments = _settled_environments()
        _refuse_outage(force)
        with new_environment(environments, os.path.realpath(interpreter), wanted, output.say) as built:
            _refuse_losses(built)
            old, new = describe(), msgspec.json.decode(built.description, type=Description)
            can_return = _can_return(old, new)
            if not (can_return or _accepts_no_return(old, new, yes)):
                return exits.FAILED
            _refuse_outage(force)
            _switch(environments, built.path, old, new, can_return)
    return exits.OK


def _settled_environments() -> Environments:
    """Return the host's environments. If this process's files would change in the switch, start it again."""
    environments = Environments(units.PREFIX)
    environments.settle()
    environments.make_launcher(environments.current)
    if Path(sys.prefix) != environments.current:
        os.execv(launcher := str(environments.current / "bin/dws"), [launcher, *sys.argv[1:]])
    environments.prune()
    return environments


def _running_services() -> list[str]:
    """Return the services to restart. A crashing one is among them, but one that was stopped is not."""
    return units.services_in("active", "activating")


def _is_stopped(unit: str) -> bool:
    """Return True if an operator has stopped a service. After a crash, systemd would be restarting it."""
    return units.unit_property(unit, "ActiveState") == "inactive"


def _refuse_outage(is_forced: bool) -> None:
    if not is_forced and (running := _running_services()) and (problems := problems_elsewhere(running)):
        raise Refused(
            "another host is not healthy, so restarting this one could stop the cluster. Nothing was changed."
            f" Wait for that host, or use --force:{_indented(problems)}"
        )


def _refuse_losses(built: NewEnvironment) -> None:
    """Raise Refused if a switch would drop an added package, or either side's change to a unit file."""
    if built.left_out:
        raise Refused(
            "the new Python cannot have these added packages. Nothing was changed. Remove them with"
            f" `{units.PREFIX}/bin/pip uninstall`, and install them again after the upgrade:"
            f"{_indented(list(built.left_out.values()))}"
        )
    if edited := units.edits_in_conflict(built.path):
        raise Refused(
            "these unit files were edited, and the new version changes them too. Nothing was changed. Move"
            f" your edits to `systemctl edit`, and copy the files from {units.SHIPPED} again:"
            f"{_indented([str(it) for it in edited])}"
        )


def _can_return(old: Description, new: Description) -> bool:
    """Return True if `old` can read the data that `new` leaves. Raise DwsError if `new` cannot run here."""
    if new.settings_error:
        raise ConfigError(f"dws {new.version} refuses the settings of this host: {new.settings_error}")
    for kind, number in old.formats.items():
        if new.formats.get(kind, number) < number:
            raise Refused(f"dws {new.version} cannot read the {kind} of dws {old.version}")
    return new.formats == old.formats


def _accepts_no_return(old: Description, new: Description, yes: bool) -> bool:
    output.warn(
        f"dws {new.version} converts the data of this host, which then cannot return to dws {old.version}."
        " Make a backup first"
    )
    if not yes:
        prompts.require_terminal("this upgrade")
    return yes or prompts.confirm("Upgrade this host?")


def _switch(
    environments: Environments, built: Path, old: Description, new: Description, can_return: bool
) -> None:
    running = _running_services()
    # An app needs the cluster, and restarts for a shorter time once that works again.
    apps = [unit for unit in running if is_app(unit)]
    stages = [it for it in ([unit for unit in running if unit not in apps], apps) if it]
    before = own_problems(running)
    try:
        put_into_use(environments, built, is_trial=can_return)
        for stage in stages:
            _restart(stage, before, new.version)
        environments.confirm()
    except (DwsError, OSError, KeyboardInterrupt) as error:
        environments.settle()
        if environments.current != built:
            raise
        if (fallback := environments.fallback) is None:
            output.warn(f"the host stays on dws {new.version}, because its data may be converted already")
            raise
        put_into_use(environments, fallback)
        # The services are restarted before anything is printed, because the terminal may be gone.
        running = [unit for unit in running if not _is_stopped(unit)]
        if isinstance(error, KeyboardInterrupt):
            units.restart(running, waits=False)
            output.say(f"the host returns to dws {old.version}")
            raise
        units.restart(running)
        output.say(f"dws: error: {error}")
        _wait_until_healthy(running, before, old.version)
        raise DwsError(f"the upgrade has failed, and the host has returned to dws {old.version}") from None
    stopped = f"dws {new.version} is installed; its services were stopped, and stay so"
    output.say(f"this host runs dws {new.version}" if running else stopped)
    output.warn_of_each(f"as before the upgrade, {problem.text}" for problem in own_problems(running))


def _restart(stage: Sequence[str], before: Sequence[Problem], version: str) -> None:
    output.say(f"restarting {', '.join(stage)} with dws {version}")
    units.restart(stage)
    _wait_until_healthy(stage, before, version)


def _wait_until_healthy(stage: Sequence[str], before: Sequence[Problem], version: str) -> None:
    trial, progress_at = Trial(before, time.monotonic()), time.monotonic() + _PROGRESS_EVERY_S
    while (verdict := trial.observe(own_problems(stage), time.monotonic())) is Verdict.UNDECIDED:
        if stopped := next(filter(_is_stopped, stage), ""):
            raise DwsError(f"{stopped}.service was stopped before dws {version} had proven to work")
        if trial.problems and time.monotonic() >= progress_at:
            progress_at = time.monotonic() + _PROGRESS_EVERY_S
            output.say(f"waiting, because {output.printable(trial.problems[0].text)}")
        time.sleep(_POLL_S)
    if verdict is Verdict.FAILS:
        named = (it for it in stage for problem in trial.problems if problem.subject == f"{it}.service")
        unit = next(named, stage[0])
        raise DwsError(
            f"dws {version} does not work on this host:{_indented([it.text for it in trial.problems])}\n"
            f"  The last lines of `journalctl -u {unit}` are:\n{system.log_tail(unit)}"
        )


def _indented(lines: Sequence[str]) -> str:
    return "".join(f"\n  {line}" for line in lines)
