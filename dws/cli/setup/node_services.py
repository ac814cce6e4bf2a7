"""`dws setup` on a host that has a service for each node, such as dws-balancer and dws-gateway."""

from typing import Final

from dws.cli import output
from dws.cli.setup import report, services, system
from dws.cli.setup.plan import Plan, client_for, make_plan
from dws.cli.setup.services import BALANCER, GATEWAY, Front
from dws.cli.setup.settings_file import ACME_CA_FILE, ENVIRONMENT_FILE, Options, settings_of
from dws.cli.setup.toml_edit import values_of
from dws.installation.units import systemctl
from dws.protocol.messages import ALIVE, ClusterStatus
from dws.settings.resolution import SYSTEM_FILE, Settings

_POLL_TIMEOUT_S: Final = 2.0


def set_up(options: Options) -> None:
    plan = make_plan(options)
    settings = settings_of(plan.settings_text)
    _install(plan, settings)
    with client_for(settings, _POLL_TIMEOUT_S) as client:
        status = services.wait_until_ready(plan.units, settings, client)
    front = Front.of(services.gateway_values(settings)) if GATEWAY in plan.units else None
    report.running(status, front, settings.get("serve.bind"))
    output.say("this host has a service for each node; `dws setup --convert` replaces them by one")
    output.say(f"next: {_next_step(settings, status)}")


def _install(plan: Plan, settings: Settings) -> None:
    """Write the files and start the services. After an interruption, the same command can run again."""
    system.install()
    system.give_to_services(settings.get("keys"))
    outdated: set[str] = set()
    # The settings file comes last, because its existence marks the host as set up.
    for path, text, readers in (
        (ACME_CA_FILE, plan.acme_ca_text, [GATEWAY]),
        (ENVIRONMENT_FILE, plan.environment_text, [BALANCER]),
        (SYSTEM_FILE, plan.settings_text, _readers_of_changes(plan)),
    ):
        if system.update(path, text):
            outdated.update(readers)
    systemctl("enable", "--quiet", *plan.units)
    if starting := [unit for unit in plan.units if unit in outdated or not system.is_active(unit)]:
        output.say(f"starting {', '.join(starting)}")
        systemctl("restart", *starting)


def _readers_of_changes(plan: Plan) -> list[str]:
    """Return the services that the changes to the settings file may affect."""
    old, new = values_of(system.read(SYSTEM_FILE)), values_of(plan.settings_text)
    changed = (key for key, value in new.items() if old.get(key) != value)
    return [GATEWAY] if all(key.startswith("serve.gateway.") for key in changed) else plan.units


def _next_step(settings: Settings, status: ClusterStatus) -> str:
    live = sum(server.state == ALIVE for server in status.servers)
    if status.copies == 1 and live > 1:
        return "on the balancer's host, give every page a second copy: dws setup --copies 2"
    if live == 1 and settings.is_set("serve.bind") and not status.repair.missing:
        bind = settings.get("serve.bind")
        return f"copy {settings.get('keys')} to each new host, and run there: dws setup --join {bind}"
    return report.next_step(status)
