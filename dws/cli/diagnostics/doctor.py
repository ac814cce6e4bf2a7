"""Shows the findings of `dws.doctor` with their remedies.

`dws doctor` prints all of them. The owner's view, which `dws status` shows for a cluster of hosts, includes
the first problems.
"""

import threading
import time
from collections.abc import Iterable, Iterator
from math import inf
from typing import Final, NamedTuple

import click

from dws.auth.keys import ClusterKeys
from dws.cli import exits, output
from dws.cli.gateway_reports import fetch_quick_checks, fetch_report
from dws.cli.help_layout import examples
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.doctor.contents import Sites, cluster_space, contents_of, read_sites
from dws.doctor.diagnosis import QUICK, Checks, TimeLimits
from dws.doctor.reports import Answer, DoctorReport
from dws.doctor.rules.findings import Finding, is_unchecked
from dws.doctor.rules.hosts import problems_of_hosts
from dws.errors import DwsError, TimedOut, Unreachable
from dws.host.directory import HostDirectory, directory_of_keys
from dws.host.overview.listing import HostEntry
from dws.host.overview.observe import observe_agents
from dws.protocol.capacity import Space
from dws.protocol.messages import DEAD, JOINING, ClusterStatus, ServerStatus, to_plain
from dws.protocol.urls import DOCTOR_REPORT
from dws.sdk.client import Client, calls_of
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.space import largest_part

_SPACE_HEADINGS: Final = (">used", ">metadata", ">free")
_SITES_LISTED: Final = 5
_PROBLEMS_LISTED: Final = 10
#: The pause between two inspections of `--watch`, unless a node changes its state.
_INSPECT_EVERY_S: Final = 10.0


@examples("""
  dws doctor
  dws doctor --json | jq -r '.problems[] | .where + ": " + .text'

\b
Exit codes: 0 healthy, 1 problems found, 4 the balancer does not respond.
""")
@click.command()
@client_command
def doctor(session: Session, /) -> int:
    """Check the cluster for problems and suggest how to fix them.

    Requests the status from the balancer twice, and connects from this host to each web server and its HTTP
    endpoint. Also checks the `_headers` and `_redirects` files of sites, buckets, access keys, domains,
    unfinished changes and the last backup. With the key file, it checks each host of `dws host run` too.

    After `dws login`, the gateway runs all these checks from its own host.
    """
    if session.gateway:
        with ProgressBar("doctor"):
            gateway, report = fetch_report(session, DOCTOR_REPORT, Answer[DoctorReport])
    else:
        gateway, report = "", _check_directly(session)
    text = _text(report)
    session.print_result(to_plain(report.diagnosis), text)
    if gateway and "this host" in text:
        output.say(output.printable(f'"This host" is that of the gateway {gateway}, which ran the checks.'))
    return exits.OK if report.diagnosis.healthy else exits.FAILED


def _check_directly(session: Session) -> DoctorReport:
    try:
        with ProgressBar("doctor"):
            return Checks(session, session.settings.get("sites"), TimeLimits()).report()
    except (Unreachable, TimedOut):
        explain_outage(session)
        raise


def explain_outage(session: Session) -> None:
    """Print what the hosts report while no balancer answers, and where to find out more."""
    if session.keys and (directory := directory_of_keys(session.keys)):
        _show_host_problems(directory)
    if session.host_of_keys:
        output.warn("no balancer leads; `dws host ls` shows which hosts and nodes are down")
        output.say("if no balancer can return, see `dws host recover --help` before you remove a host")
    output.say(
        "to see why a balancer is down, run `dws host ls` on its host, and read the log of `dws host run`"
        " there (`journalctl -u dws`)"
    )


def _show_host_problems(directory: HostDirectory) -> None:
    try:
        if roster := directory.roster():
            for finding in problems_of_hosts(observe_agents(roster, ClusterKeys.load(directory.keys))):
                output.say(_finding_text(finding))
    except (DwsError, OSError) as error:
        output.warn(f"the hosts were not checked: {error}")


def _finding_text(finding: Finding) -> str:
    return (
        f"{finding.level:7}  {output.printable(finding.where)}:"
        f" {output.printable(finding.text)}\n         next: {output.printable(finding.next)}"
    )


def _text(report: DoctorReport) -> str:
    found = report.diagnosis
    problems = len(found.problems)
    lines = map(_finding_text, found.problems + found.notices)
    whole = output.counted(report.server_count, "web server")
    if report.hosts is None:
        whole += f", {output.pages_text(report.page_count)}"
    elif report.hosts:
        whole = output.counted(len(report.hosts), "host")
    verdict = f"{output.counted(problems, 'problem')}; {whole}" if problems else f"healthy: {whole}"
    return "\n".join([*lines, verdict])


class Inspection(NamedTuple):
    """What the overview shows beyond the balancer's status. A string says why that part is unknown."""

    sites: Sites | str
    report: DoctorReport | str


class Inspector:
    """Reads the sites and runs doctor's checks.

    That takes several seconds while a host is down, so `--watch` repeats it on a thread.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        # One instance spaces out its costly scans, and never runs a check twice at once.
        self._checks = Checks(session, session.settings.get("sites"), QUICK)
        self._latest: Inspection | None = None
        self._thread: threading.Thread | None = None
        self._states: list[str] = []
        self._due_at = -inf

    def latest(self, client: Client, status: ClusterStatus) -> Inspection:
        """Return the last inspection, and start another if one is due. Only the first call waits."""
        nodes = (status.servers, status.front_ends, status.balancers, status.apps)
        states = [it.state for some in nodes for it in some]
        if self._latest is None:
            return self._inspect(client, status, states)
        is_due = states != self._states or time.monotonic() >= self._due_at
        if is_due and not (self._thread and self._thread.is_alive()):
            self._thread = threading.Thread(target=self._inspect, args=(client, status, states), daemon=True)
            self._thread.start()
        return self._latest

    def _inspect(self, client: Client, status: ClusterStatus, states: list[str]) -> Inspection:
        sites = "no balancer leads" if status.log else _read_sites(client)
        self._latest = Inspection(sites, self._run_checks(client.timeout_s))
        self._states, self._due_at = states, time.monotonic() + _INSPECT_EVERY_S
        return self._latest

    def _run_checks(self, timeout_s: float) -> DoctorReport | str:
        try:
            if self._session.gateway:
                return fetch_quick_checks(self._session, timeout_s)
            return self._checks.report()
        except DwsError as error:
            return str(error)


def _read_sites(client: Client) -> Sites | str:
    try:
        return complete(read_sites(calls_of(client)))
    except DwsError as error:
        return str(error)


def overview_text(status: ClusterStatus, found: Inspection, more_lines: Iterable[str]) -> str:
    """Format the overview. `more_lines` describe the backup and the work in progress."""
    hosts = None if isinstance(found.report, str) else found.report.hosts
    lines = (*_contents_lines(status, found.sites), *more_lines, *_problem_lines(found.report))
    return "\n".join((_hosts_table(status, hosts), "", *map(output.printable, lines)))


def _hosts_table(status: ClusterStatus, hosts: list[HostEntry] | None) -> str:
    """Format a row for each host. If the hosts were not checked, as with a client key, list their disks."""
    if not hosts:
        rows = [(it.name, it.state, it.dws_version or "-", *_space_cells([it])) for it in status.servers]
        return output.table(("disk", "state", "version", *_SPACE_HEADINGS), sorted(rows))
    rows = []
    for host in hosts:
        names = {disk.name for disk in host.disks}
        space = _space_cells(it for it in status.servers if it.name in names)
        rows.append((host.name, host.health, host.version or "-", *space))
    return output.table(("host", "state", "version", *_SPACE_HEADINGS), rows)


def _space_cells(servers: Iterable[ServerStatus]) -> list[str]:
    if not (known := [it for it in servers if it.state not in (DEAD, JOINING)]):
        return ["-"] * len(_SPACE_HEADINGS)
    sizes = [(it.bytes_stored, it.metadata_bytes, Space.of(it).free_bytes) for it in known]
    return [output.bytes_text(sum(it)) for it in zip(*sizes, strict=True)]


def _contents_lines(status: ClusterStatus, sites: Sites | str) -> Iterator[str]:
    contents = contents_of(status, Sites() if isinstance(sites, str) else sites)
    files = f"{output.counted(contents.files, 'file')}, {output.bytes_text(contents.size_bytes)}"
    if isinstance(sites, str):
        yield f"files     {files}, not counting deployed sites"
        yield f"sites     unknown: {sites}"
    else:
        unlisted = len(contents.sites) - _SITES_LISTED
        more = f" and {unlisted:,} more; see `dws sites`" if unlisted > 0 else ""
        yield f"files     {files}"
        yield f"sites     {', '.join(contents.sites[:_SITES_LISTED]) or 'none'}{more}"
    copies = output.counted(status.copies, "copy")
    terms = f"; {contents.obstacle}" if contents.obstacle else f", with {copies} of each"
    yield f"space     {output.bytes_text(contents.free_bytes)} left for files{terms}"
    yield from space_lines(status)


def space_lines(status: ClusterStatus) -> Iterator[str]:
    """Yield the lines that say what takes the space, unless nothing does."""
    space = cluster_space(status)
    if space["remedy"] or largest_part(status.space) or status.space.metadata_bytes:
        yield f"used by   {space['text']}"
    if space["remedy"]:
        yield f"to free   {space['remedy']}"


def _problem_lines(report: DoctorReport | str) -> Iterator[str]:
    if isinstance(report, str):
        yield f"problems  unknown: {report}"
        return
    problems, notices = report.diagnosis.problems, report.diagnosis.notices
    for finding in problems[:_PROBLEMS_LISTED]:
        yield f"problem   {finding.where}: {finding.text}"
        yield f"          next: {finding.next}"
    if len(problems) > _PROBLEMS_LISTED:
        yield f"problems  {len(problems) - _PROBLEMS_LISTED:,} more; see `dws doctor`"
    elif not problems and any(map(is_unchecked, notices)):
        yield "problems  none found, but not everything was checked; run `dws doctor`"
    elif not problems:
        advice = f"; `dws doctor` has {output.counted(len(notices), 'notice')}" if notices else ""
        yield f"problems  none{advice}"
