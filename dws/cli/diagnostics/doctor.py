"""The `dws doctor` command, which prints the findings of `dws.doctor` with their remedies."""

import click

from dws.auth.keys import ClusterKeys
from dws.cli import exits, output
from dws.cli.gateway_reports import fetch_report
from dws.cli.option_groups import examples
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.doctor.diagnosis import Checks, TimeLimits
from dws.doctor.reports import Answer, DoctorReport
from dws.doctor.rules.findings import Finding
from dws.doctor.rules.hosts import problems_of_hosts
from dws.errors import DwsError, TimedOut, Unreachable
from dws.host.directory import HostDirectory, directory_of_keys
from dws.host.overview.observe import observe_agents
from dws.protocol.messages import to_plain
from dws.protocol.urls import DOCTOR_REPORT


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
