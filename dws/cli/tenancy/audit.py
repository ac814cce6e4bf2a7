"""The `dws audit` command, which shows who changed buckets, access keys, domains and releases."""

import click
from msgspec.structs import asdict

from dws.cli import output
from dws.cli.session import Session, client_command
from dws.cli.times import since_option


@click.command(epilog="\b\nExamples:\n  dws audit\n  dws audit --since 7d --json\n")
@since_option
@client_command
def audit(session: Session, /, since: float | None) -> None:
    """Show who changed buckets, access keys, domains and releases.

    The oldest change comes first. Entries are kept for 400 days.
    """
    with session.client() as client:
        entries = client.audit_log(since or 0.0)
    rows = ((output.time_text(it.at), it.by, it.action, it.target, it.detail) for it in entries)
    headings = ("TIME", "BY", "ACTION", "TARGET", "DETAIL")
    session.print_list(map(asdict, entries), headings, rows, "no changes are recorded")
