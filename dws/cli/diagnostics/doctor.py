"""The `dws doctor` command, which prints the findings of `dws.doctor` with their remedies."""

import click

from dws.cli import exits, output
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.doctor.diagnosis import diagnose
from dws.doctor.rules.findings import Diagnosis
from dws.errors import Unreachable
from dws.protocol.messages import ClusterStatus, to_plain


@click.command(
    epilog="""\b
Examples:
  dws doctor
  dws doctor --json | jq -r '.problems[] | .where + ": " + .text'

\b
Exit codes: 0 healthy, 1 problems found, 4 the balancer does not respond.
"""
)
@client_command
def doctor(session: Session, /) -> int:
    """Check the cluster for problems and suggest how to fix them.

    Requests the status from the balancer twice, and connects from this host to each web server and its HTTP
    endpoint. Also checks the `_headers` and `_redirects` files of sites, buckets, access keys, domains,
    unfinished changes and the last backup. With the key file, it checks each host of `dws host run` too.
    """
    try:
        with ProgressBar("doctor"):
            found, status = diagnose(session, session.settings.get("sites"))
    except Unreachable:
        if session.host_of_keys:
            output.warn("no balancer leads; `dws host ls` shows which hosts and nodes are down")
        raise
    session.print_result(to_plain(found), _text(status, found))
    return exits.OK if found.healthy else exits.FAILED


def _text(status: ClusterStatus, found: Diagnosis) -> str:
    problems = len(found.problems)
    lines = [
        f"{finding.level:7}  {output.printable(finding.where)}:"
        f" {output.printable(finding.text)}\n         next: {output.printable(finding.next)}"
        for finding in found.problems + found.notices
    ]
    whole = f"{output.counted(len(status.servers), 'web server')}, {output.pages_text(status.pages)}"
    verdict = f"{output.counted(problems, 'problem')}; {whole}" if problems else f"healthy: {whole}"
    return "\n".join([*lines, verdict])
