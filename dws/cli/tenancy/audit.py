"""The `dws audit` command, which shows who changed buckets, access keys, domains and releases."""

import time

import click
from msgspec.structs import asdict

from dws.cli import output
from dws.cli.session import Session, client_command
from dws.cli.times import keep_seconds, utc_moment


def _since(text: str) -> float:
    try:
        return max(0.0, time.time() - keep_seconds(text))  # a period, unlike a moment, may begin before 1970
    except ValueError:
        return utc_moment(text)


@click.command(epilog="\b\nExamples:\n  dws audit\n  dws audit --since 7d --json\n")
@click.option("--since", metavar="TIME", type=_since, help="Start at this time (UTC): 7d or 2026-12-24.")
@client_command
def audit(session: Session, /, since: float | None) -> None:
    """Show who changed buckets, access keys, domains and releases.

    The oldest change comes first. Entries are kept for 400 days.
    """
    with session.client() as client:
        entries = client.audit_log(since or 0.0)
    rows = ((output.time_text(it.at), it.by, it.action, it.target, it.detail) for it in entries)
    headings = ("TIME (UTC)", "BY", "ACTION", "TARGET", "DETAIL")
    session.print_list(map(asdict, entries), headings, rows, "no changes are recorded")
