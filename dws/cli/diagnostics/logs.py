"""The `dws logs` command."""

import time
from collections.abc import Callable
from typing import Final, NoReturn

import click
import msgspec
from msgspec.structs import replace

from dws.cli import exits, output
from dws.cli.gateway_reports import fetch_logs
from dws.cli.help_layout import examples
from dws.cli.session import Session, json_option, pass_session, setting_options
from dws.cli.times import since_option
from dws.errors import BadName, NotAllowed, TimedOut, TryAgain, Unavailable, Unreachable
from dws.host.logs.reader import read_logs
from dws.logs.entries import Entry, RequestEntry
from dws.logs.query import DEFAULT_LIMIT, LIMIT_MAX, Query, query_of
from dws.logs.reading import LogPage, LogRequest

_POLL_INTERVAL_S: Final = 1.0
_TIMEOUT_S: Final = 15.0
_FILTER_HINT: Final = (
    "filters take exact names, such as a key's name and not its id. A key without --admin sees only what it"
    " manages, and a flood displaces older entries of its own kind"
)

_Read = Callable[[LogRequest], LogPage]


@examples("""
  dws logs
  dws logs --key shop-app -f
  dws logs --site shop.example --status 5xx --since 2h
  dws logs --all --bucket photos --json | jq .path

\b
Exit codes: 0 all hosts answered, 1 some did not, 4 none did.
""")
@click.command()
@click.option("-a", "--all", "has_routine", is_flag=True, help="Also show the successful requests.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new entries, until Ctrl-C.")
@click.option("--site", metavar="SITE", help="Only the requests of this folder, domain or proxy.")
@click.option("--bucket", metavar="NAME", help="Only this bucket's requests.")
@click.option("--key", metavar="NAME", help="Only the requests with this access key.")
@click.option("--status", multiple=True, metavar="CODE", help="Only these statuses: 403, 5xx or 400-409.")
@since_option
@click.option(
    "-n", "--lines", type=click.IntRange(0, LIMIT_MAX), default=DEFAULT_LIMIT, show_default=True,
    help="The number of recent entries to show.",
)  # fmt: skip
@json_option
# A client key cannot read the log, so --key is free to name an access key.
@setting_options("balancer", "timeout_s", "keys", "profile", "gateway")
@pass_session
def logs(
    session: Session, /, has_routine: bool, follow: bool, site: str | None, bucket: str | None,
    key: str | None, status: tuple[str, ...], since: float | None, lines: int,
) -> int:  # fmt: skip
    """Show the recent refused and failed requests, and why.

    Each line has the time in UTC, the host, the client's address, the status, the method, the domain or
    bucket, the path, the access key and the reason. Without a filter, an admin also sees the warnings of the
    hosts' processes. Any other key sees only the sites and buckets that it manages. --json prints JSON Lines.

    If there are more entries than lines, 404s and other refusals without a key get at most half of the lines.
    Each host keeps its entries in memory until it restarts. For a complete record, set `access_log`.
    """
    try:
        query = query_of(site=site, bucket=bucket, key=key, statuses=status, has_routine=has_routine)
    except BadName as error:
        raise click.UsageError(str(error)) from None
    request, read = LogRequest(replace(query, since=since or 0.0, limit=lines)), _reader(session)
    page = read(request)
    _print(page, session.json, {})
    if follow:
        _follow(read, replace(request.query, limit=LIMIT_MAX), page, session.json)
    if page.problems:
        return exits.FAILED if page.positions else exits.UNREACHABLE
    if not page.entries and lines:
        kind = "requests" if query.has_routine else "refused or failed requests"
        output.say(f"no recent {kind}{' match' * (query.has_filter or bool(since))}")
        if query.has_filter:
            output.say(_FILTER_HINT)
    return exits.OK


def _reader(session: Session) -> _Read:
    if session.gateway:
        if not session.token:
            raise NotAllowed(f"this command needs an access key; run `dws login {session.gateway}`")
        return lambda request: fetch_logs(session, request, session.timeout_s or _TIMEOUT_S)
    if session.key and not session.keys:
        raise click.UsageError("this command needs the cluster's key file: use --keys FILE, or `dws login`")
    return lambda request: read_logs(
        request, session.keys, session.host_of_keys, lambda: session.client(transfers=False)
    )


def _follow(read: _Read, query: Query, page: LogPage, as_json: bool) -> NoReturn:
    """Print new entries until Ctrl-C or a refusal. An outage is reported once, and outlasted."""
    is_connected = True
    while True:
        time.sleep(_POLL_INTERVAL_S)
        try:
            known, page = page.problems, read(LogRequest(query, page.positions))
        except (Unreachable, Unavailable, TimedOut, TryAgain) as error:
            if is_connected:
                output.warn(f"{error}; trying again")
            is_connected = False
        else:
            if not is_connected:
                output.say("dws: connected again")
            is_connected = True
            _print(page, as_json, known)


def _print(page: LogPage, as_json: bool, known_problems: dict[str, str]) -> None:
    notes = [f"{host} has restarted, so some of its entries may be lost" for host in page.restarted]
    if page.missed:
        notes.append(f"skipped {output.counted(page.missed, 'request')} that arrived too fast to be kept")
    new_problems = (it for it in page.problems.items() if it[0] not in known_problems)
    notes += (f"the log of {host} is missing: {problem}" for host, problem in new_problems)
    output.warn_of_each(notes)
    if as_json:
        output.data_lines(output.to_json(msgspec.to_builtins(entry)) for entry in page.entries)
    else:
        output.data_lines(output.printable(entry_line(entry)) for entry in page.entries)


def entry_line(entry: Entry) -> str:
    start = f"{output.time_text(entry.at)}  {entry.host}"
    if not isinstance(entry, RequestEntry):
        return f"{start}  {entry.node} {entry.level}: {entry.text}"
    place = f"bucket={entry.bucket}" if entry.bucket else entry.domain
    key = f"key={entry.key}" if entry.key else ""
    proxy = f"proxy={entry.proxy}" if entry.proxy not in ("", place) else ""
    request = " ".join(filter(None, (str(entry.status), entry.method, place, entry.path, proxy, key)))
    return f"{start}  {entry.address}  {request}  {entry.reason}".rstrip()
