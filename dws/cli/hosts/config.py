"""`dws config`: show and change the settings that all hosts share."""

import difflib
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import click
from msgspec import Struct
from msgspec.structs import replace

from dws.cli import exits, output
from dws.cli.help_layout import examples
from dws.cli.hosts.connection import host_command, host_directory, observed
from dws.cli.nodes.node_settings import check_roots
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, warn_of_unit
from dws.errors import ConfigError, Conflict
from dws.host.agent.rollout_runner import request_changes
from dws.host.directory import HostDirectory
from dws.host.etcd.seats import own_entry
from dws.host.overview.observe import observe
from dws.host.overview.snapshot import Snapshot
from dws.host.report import RolloutReport
from dws.host.rollout.rules import PATIENCE_S, REMEDY, RETURN_S, stop_cause
from dws.host.roster import Host, Roster
from dws.host.roster_store import RosterStore
from dws.host.shared_settings import (
    ACME_CA,
    COPIES,
    DEFAULT,
    GATEWAY_KEYS,
    HOST_CONFIG,
    HOSTNAME,
    LOCAL_CONFIG,
    PEERS,
    PRIVATE,
    config_pairs,
    digest_of,
    name_of,
    settings_of,
    with_settings,
)
from dws.primitives.pasted import decode_text
from dws.protocol.addresses import LOCALHOST
from dws.settings.declarations import as_text
from dws.settings.resolution import CONFIG_FIELDS, SETTINGS, Settings

_POLL_S: Final = 0.5
#: The command stops waiting after this time without progress. A host gives its turn up sooner.
_STALLED_S: Final = RETURN_S + 3 * PATIENCE_S
#: How long the host that has the turn may be silent before the command gives up.
_SILENT_S: Final = 15.0
_EXIT_CODES: Final = {
    "applied": exits.OK, "published": exits.OK, "stopped": exits.FAILED, "unfinished": exits.UNREACHABLE,
}  # fmt: skip

_no_wait_option = click.option("--no-wait", is_flag=True, help="Return as soon as the change is published.")

KEYS: Final = (*GATEWAY_KEYS, PEERS, *(f"config.{it}" for it in CONFIG_FIELDS if it not in LOCAL_CONFIG))
#: The defaults of a cluster of hosts that differ from those of single nodes.
_HOST_DEFAULTS: Final = {
    HOSTNAME: LOCALHOST, COPIES: "auto", PEERS: "none", ACME_CA: "", "config.scrub_every_s": "auto",
    **HOST_CONFIG,
}  # fmt: skip


class Progress(Struct, frozen=True):
    """The hosts by name, grouped by their progress.

    Attributes:
        pending: The keys that each host has not applied. They are unknown until it has seen the change.
        holder: The host that has the turn for the wanted settings, or "".
        stopped: Why the change has stopped, or "".
    """

    applied: list[str]
    pending: dict[str, tuple[str, ...]]
    silent: list[str]
    holder: str
    stopped: str


def progress_of(seen: Snapshot) -> Progress:
    roster, digest = seen.roster, digest_of(seen.roster.settings)
    applied, pending = [], {}
    for host in roster.hosts:
        if (report := seen.reports.get(host.id)) is None:
            continue
        if (own := report.rollout) and (own.pending or own.failure or own.digest != digest):
            pending[host.name] = own.pending
        else:
            applied.append(host.name)
    holder = roster.host(roster.turn.host_id) if roster.turn and roster.turn.digest == digest else None
    holders_report = _holders_report(seen)
    if (stopped := stop_cause(roster, holders_report)) and holders_report:
        stopped += f" ({holders_report.failure})"
    return Progress(applied, pending, [it.name for it in seen.silent], holder.name if holder else "", stopped)


def is_turn_stuck(seen: Snapshot) -> bool:
    """Return True unless a host is at work in its turn."""
    report = _holders_report(seen)
    return report is None or bool(report.failure)


def _holders_report(seen: Snapshot) -> RolloutReport | None:
    report = seen.reports.get(seen.roster.turn.host_id) if seen.roster.turn else None
    return report.rollout if report else None


def key_of(typed: str) -> str:
    """Return the key of a shared setting, given its name, key or variable. Raises ConfigError."""
    name = typed.strip().lower().replace("-", "_").removeprefix("dws_")
    for key in (*KEYS, *SETTINGS):
        if name in (key, name_of(key)):
            if key in KEYS:
                return key
            raise ConfigError(f"{name} is not shared by the hosts; set it in the dws.toml of each host")
    near = difflib.get_close_matches(name, [name_of(key) for key in KEYS], n=1)
    hint = f"did you mean {near[0]}?" if near else "`dws config show --all` lists the shared settings"
    raise ConfigError(f"unknown setting {typed!r}; {hint}")


def parse_changes(words: Sequence[str]) -> dict[str, str]:
    """Return the roster's text by key, for `NAME VALUE` or several `NAME=VALUE`. Raises ConfigError."""
    if len(words) == 2 and "=" not in words[0]:
        words = ["=".join(words)]
    changes = {}
    for word in words:
        name, equals, text = word.partition("=")
        if not equals:
            raise ConfigError(f"{word} has no value; use NAME=VALUE")
        if (key := key_of(name)) in changes:
            raise ConfigError(f"{name} is given twice; separate the items of a list with commas")
        changes[key] = _parsed(key, text.strip())
    return changes


def _parsed(key: str, text: str) -> str:
    name = name_of(key)
    # An unset shell variable must not open private pages or turn HTTPS off.
    if not text:
        raise ConfigError(f"the value of {name} is empty; for its default, run `dws config unset {name}`")
    if text == _HOST_DEFAULTS.get(key):
        return unset_value(key)
    if isinstance(SETTINGS[key].default, tuple):
        text = ",".join(item.strip() for item in text.split(","))
    try:
        value = SETTINGS[key].parse(text)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from None
    warn_of_unit(key, text)
    if isinstance(value, Path):
        check_roots(value)
        return decode_text(value.read_bytes())
    return as_text(value)


def unset_value(key: str) -> str:
    """Return the change that gives a setting the value of a new cluster."""
    return LOCALHOST if key == HOSTNAME else DEFAULT


def checked(roster: Roster, changes: Mapping[str, str]) -> Roster:
    """Return the roster with the changes. Raise ConfigError if they do not fit the other settings."""
    if PEERS in changes:
        raise ConfigError("peers moves the catalog to another etcd; change it with `dws host run --peers`")
    edited = with_settings(roster, changes)
    given = {key: text for key, text in changes.items() if text != DEFAULT}
    Settings({}, {}).config(config_pairs(edited.settings | given))
    if given.keys() & {ACME_CA, "serve.acme_directory"} and not edited.settings.get("serve.acme"):
        raise ConfigError("acme_directory and acme_ca require acme; add acme=EMAIL")
    return edited


def default_text(key: str) -> str:
    return _HOST_DEFAULTS.get(key, _tidy(key, as_text(SETTINGS[key].default)))


def value_text(roster: Roster, key: str) -> str:
    """Return a setting's wanted value. Except for `acme_ca`, `dws config set` accepts this text."""
    text = settings_of(roster).get(key, "")
    if (not text and key != HOSTNAME) or (key == COPIES and not roster.wanted_copies):
        return default_text(key)
    return "(a certificate)" if key == ACME_CA else _tidy(key, text)


def _tidy(key: str, text: str) -> str:
    default = SETTINGS[key].default
    if isinstance(default, bool):
        return text.lower()
    return text.removesuffix(".0") if isinstance(default, float) else text


@click.group(epilog="\b\nExamples:\n  dws config show\n  dws config set repair_after_s=10m\n")
def config() -> None:
    """Show and change the settings that all hosts share.

    These commands need the key file of a cluster that runs with `dws host run`.
    """


@config.command(epilog="\b\nExamples:\n  dws config show\n  dws config show repair_after_s --json\n")
@click.argument("names", nargs=-1)
@click.option("--all", "shows_all", is_flag=True, help="Also list the settings that have their default.")
@host_command
def show(session: Session, /, names: tuple[str, ...], shows_all: bool) -> int:
    """List the shared settings, and the hosts that have not applied them.

    If no balancer leads, the command shows what the hosts have saved, and exits with code 4.
    """
    named = [key_of(name) for name in names]
    with observed(session) as (_, seen):
        progress = progress_of(seen)
    if seen.error:
        output.warn(f"{output.printable(seen.error)}; showing the settings that the hosts have saved")
    entries, rows = [], []
    for key in named or KEYS:
        name, value, default = name_of(key), value_text(seen.roster, key), default_text(key)
        behind = [host for host, keys in progress.pending.items() if key in keys]
        if named or shows_all or behind or value != default:
            entries.append({"name": name, "value": value, "default": default, "pending": behind})
            rows.append([name, value or "-", default or "-", ",".join(behind) or "-"])
    table = output.table(("NAME", "VALUE", "DEFAULT", "NOT YET ON"), rows)
    lines = [table if rows else "All settings have their default; --all lists them."]
    if progress.stopped:
        lines.append(output.printable(f"The change has stopped: {progress.stopped}. {REMEDY}."))
    if progress.silent:
        lines.append(f"No answer from {', '.join(progress.silent)}.")
    document = {"schema": 1, "settings": entries, "unreachable": progress.silent, "problem": progress.stopped}
    session.print_result(document, "\n".join(lines))
    return exits.UNREACHABLE if seen.error else exits.OK


@examples("""
  dws config set repair_after_s=10m
  dws config set hostname=dws.example.org acme=admin@example.org
""")
@config.command("set")
@click.argument("pairs", metavar="NAME=VALUE...", nargs=-1, required=True)
@_no_wait_option
@host_command
def set_(session: Session, /, pairs: tuple[str, ...], no_wait: bool) -> int:
    """Change shared settings, one host at a time.

    Each host restarts only the nodes that use the settings. If they do not come back, that host returns to
    the old values, the change stops, and the exit code is 1. Repeat the command to try again. A host that is
    down applies the change after its next start.

    Ctrl-C stops waiting, but the change continues.
    """
    return _change(session, parse_changes(pairs), no_wait)


@config.command(epilog="\b\nExamples:\n  dws config unset repair_after_s\n")
@click.argument("names", nargs=-1, required=True)
@_no_wait_option
@host_command
def unset(session: Session, /, names: tuple[str, ...], no_wait: bool) -> int:
    """Return shared settings to their defaults, one host at a time."""
    return _change(session, {key: unset_value(key) for key in map(key_of, names)}, no_wait)


def _change(session: Session, changes: dict[str, str], no_wait: bool) -> int:
    with observed(session) as (store, seen):
        before = seen.roster
        checked(before, changes)
        if seen.error and (directory := _repairable(session, seen)):
            checked(before, directory.requested_changes() | changes)
            request_changes(directory, changes)
            output.warn("no balancer answers; this host tries the change now, and publishes it when it can")
            seen = _wait_until_published(store, directory, before)
        else:
            seen = replace(seen, roster=store.change(lambda it: _edited(it, changes, seen)), error="")
        if seen.error:
            state = "unfinished"
        elif no_wait:
            state = "published"
        else:
            state, seen = _wait(store, seen.roster, changes)
    return _report(session, before, changes, state, seen)


def _repairable(session: Session, seen: Snapshot) -> HostDirectory | None:
    """Return this host's directory if its agent runs, so that it can try a change without a balancer."""
    directory = host_directory(session)
    host = own_entry(directory, seen.roster) if directory else None
    return directory if host and host.runs_balancer and host.id in seen.reports else None


def _edited(roster: Roster, changes: Mapping[str, str], seen: Snapshot) -> Roster:
    """Return the roster with the changes. A change that has stopped gets another attempt."""
    edited = checked(roster, changes)
    return replace(edited, turn=None) if roster.turn == seen.roster.turn and is_turn_stuck(seen) else edited


def _wait_until_published(store: RosterStore, directory: HostDirectory, roster: Roster) -> Snapshot:
    deadline = time.monotonic() + 3 * PATIENCE_S
    while (is_requested := bool(directory.requested_changes())) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    seen = observe(store, roster)
    return replace(seen, error=seen.error or "the change is not published yet") if is_requested else seen


def _wait(store: RosterStore, roster: Roster, changes: Mapping[str, str]) -> tuple[str, Snapshot]:
    """Show the progress until the change has ended or stalls. Return its state and the last observation."""
    last, changed_at = None, time.monotonic()
    with ProgressBar("config") as bar:
        while True:
            seen = observe(store, roster)
            roster, progress = seen.roster, progress_of(seen)
            if with_settings(roster, changes) != roster:
                raise Conflict("another change has replaced these values; see `dws config show`")
            if progress != last:
                last, changed_at = progress, time.monotonic()
            waited_s = time.monotonic() - changed_at
            if progress.stopped and (progress.holder not in progress.silent or waited_s > _SILENT_S):
                return "stopped", seen
            if not (progress.pending or progress.holder or seen.error):
                return "unfinished" if _is_unconfirmed(progress, changes) else "applied", seen
            if waited_s > _STALLED_S:
                return "unfinished", seen
            step = f"applying on {progress.holder}" if progress.holder else "waiting"
            done = len(set(progress.applied) - {progress.holder})
            bar.report(f"{step}; {done} of {output.counted(len(roster.hosts), 'host')} done")
            time.sleep(_POLL_S)


def _is_unconfirmed(progress: Progress, changes: Mapping[str, str]) -> bool:
    """Return True if no host answers, or if a silent host may still serve pages that are now private."""
    return not progress.applied or (PRIVATE in changes and bool(progress.silent))


def _servers_without(roster: Roster, host: Host) -> int:
    return sum(len(each.servers) for each in roster.hosts if each is not host)


def _report(session: Session, before: Roster, changes: Mapping[str, str], state: str, seen: Snapshot) -> int:
    after = with_settings(seen.roster, changes)
    progress = progress_of(replace(seen, roster=after))
    values = {
        name_of(key): {"old": value_text(before, key), "new": value_text(after, key)} for key in changes
    }
    lines = [f"{name}: {it['old'] or '-'} -> {it['new'] or '-'}" for name, it in values.items()]
    if progress.applied:
        lines.append(f"applied on {', '.join(progress.applied)}")
    if progress.pending:
        lines.append(f"not applied on {', '.join(progress.pending)}; see `dws config show`")
    document = {
        "schema": 1, "state": state, "changes": values, "applied": progress.applied,
        "pending": list(progress.pending), "unreachable": progress.silent,
        "problem": progress.stopped or seen.error,
    }  # fmt: skip
    session.print_result(document, "\n".join(map(output.printable, lines)))
    for name in progress.silent:
        output.warn(f"{name} does not answer; it applies the change when it is back")
    if PRIVATE in changes and state != "applied":
        output.warn(
            "files below new private prefixes may stay public until all hosts have applied the change"
        )
    if COPIES in changes and after.wanted_copies > sum(len(host.servers) for host in after.hosts):
        output.warn(f"files get {after.wanted_copies} copies only when the cluster has as many disks")
    elif COPIES in changes and any(
        _servers_without(after, it) < after.wanted_copies for it in after.hosts[1:]
    ):
        output.warn(
            f"uploads stop while a host is down, because each needs {after.wanted_copies} web servers"
        )
    if state == "stopped":
        output.say(output.printable(f"dws: the change has stopped: {progress.stopped}. {REMEDY}"))
    elif state == "unfinished":
        output.say("dws: the change is not finished, and continues in the background; see `dws host ls`")
    return _EXIT_CODES[state]
