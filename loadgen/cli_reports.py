"""The commands that work on reports: show, merge, compare. And how reports are read from files and written.

What lives here: flags and files. What must not: figures (analysis, merging, comparing), and how they look
(text, html_report).
"""

import os
import sys
from pathlib import Path
from typing import Final

import click

from dws.cli.local_path import LocalPath
from loadgen.reports import comparing
from loadgen.reports.comparing import compare
from loadgen.reports.merging import merge
from loadgen.reports.report import Report, ReportError, from_json, to_json
from loadgen.reports.text import to_text

#: More is no report: a run's is some MB.
REPORT_MAX_BYTES: Final = 256 << 20


class OutputError(Exception):
    """A file cannot be written; the text, one line, says why."""


_FILE = LocalPath(exists=True, dir_okay=False, allow_dash=True, path_type=Path)
HTML_OPTION: Final = click.option(
    "--html",
    "html_path",
    type=LocalPath(dir_okay=False, path_type=Path),
    help="Write the report to this file as self-contained HTML with charts.",
)
JSON_OPTION: Final = click.option(
    "--json",
    "json_path",
    type=LocalPath(dir_okay=False, allow_dash=True, path_type=Path),
    help="Write the report to this file as JSON. With `-`, JSON goes to standard output and the text "
    "report to standard error.",
)


@click.command("show")
@click.argument("report", type=_FILE)
@HTML_OPTION
def show(report: Path, html_path: Path | None) -> int:
    """Print a JSON report as text, or convert it to HTML.

    \b
    show report.json --html report.html
    """
    writable(html_path)
    found = read_report(report)
    click.echo(to_text(found))
    to_file(found, None, html_path)
    return 0


@click.command("merge")
@click.argument("reports", type=_FILE, nargs=-1, required=True, metavar="REPORT...")
@JSON_OPTION
@HTML_OPTION
def merge_reports(reports: tuple[Path, ...], json_path: Path | None, html_path: Path | None) -> int:
    """Merge JSON reports from several hosts into one.

    Use it for a load test that ran on several hosts at once, with the same --start-at
    and a different --seed on each. The histograms are added up, so the percentiles
    cover all requests.

    \b
    On each host:    run --start-at 12:00:00 --duration 30 --seed 1 --json a.json
    Then, on one:    merge a.json b.json --html both.html
    """
    writable(json_path, html_path)
    whole = merge([read_report(path) for path in reports], [path.name for path in reports])
    click.echo(to_text(whole), err=str(json_path) == "-")
    to_file(whole, json_path, html_path)
    return 0


@click.command("compare")
@click.argument("first", type=_FILE)
@click.argument("second", type=_FILE)
@HTML_OPTION
def compare_reports(first: Path, second: Path, html_path: Path | None) -> int:
    """Compare two JSON reports side by side.

    Shows how much each metric changed, and warns if the runs are not comparable.

    \b
    compare before.json after.json --html change.html
    """
    writable(html_path)
    names = (first.name, second.name) if first.name != second.name else (str(first), str(second))
    reports = read_report(first), read_report(second)
    found = compare(*reports, names)
    click.echo(comparing.to_text(found))
    if html_path:
        from loadgen.reports.html_report import comparison_html

        write(html_path, comparison_html(found, *reports).encode())
    return 0


COMMANDS: Final = (show, merge_reports, compare_reports)


# -- files ------------------------------------------------------------------------------------


def read_report(path: Path) -> Report:
    """The report that a file holds; `-`: that standard input holds. ReportError says what is wrong."""
    try:
        if str(path) == "-":
            text = sys.stdin.buffer.read(REPORT_MAX_BYTES + 1)
        else:
            with path.open("rb") as file:
                text = file.read(REPORT_MAX_BYTES + 1)
    except OSError as error:
        raise ReportError(f"{path}: {error.strerror}") from None
    if len(text) > REPORT_MAX_BYTES:
        raise ReportError(f"{path}: too large to be a report (limit: {REPORT_MAX_BYTES:,} bytes)")
    try:
        return from_json(text)
    except ReportError as error:
        raise ReportError(f"{path}: {error}") from None


def writable(*paths: Path | None) -> None:
    """Say before the work, not after it, that a file could not be written."""
    for path in paths:
        if path is None or str(path) == "-":
            continue
        directory = path.absolute().parent
        if not directory.is_dir():
            raise ReportError(f"cannot write {path}: its directory does not exist")
        if not os.access(path if path.exists() else directory, os.W_OK):
            raise ReportError(f"cannot write {path}: permission denied")


def to_file(report: Report, json_path: Path | None, html_path: Path | None) -> None:
    """Write what was asked for."""
    if json_path:
        write_json(json_path, to_json(report))
    if html_path:
        from loadgen.reports.html_report import to_html

        write(html_path, to_html(report).encode())


def write_json(path: Path, data: bytes) -> None:
    """Write to a file, or to standard output if the path is `-`."""
    if str(path) == "-":
        click.echo(data, nl=False)
    else:
        write(path, data)


def write(path: Path, data: bytes) -> None:
    try:
        path.write_bytes(data)
    except OSError as error:
        raise OutputError(f"{path}: {error.strerror}") from None
