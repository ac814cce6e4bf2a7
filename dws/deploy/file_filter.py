"""The filter for the files of deploys, zips and edits. It leaves out hidden files, and names server code."""

import re
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from dws.protocol.urls import uncompressed
from dws.sdk.inputs.file_scan import HIDDEN_PATTERNS, PlannedFile, hidden_among, names_text
from dws.sdk.inputs.ignore_patterns import IgnorePatterns

#: Code that other hosts run instead of serving it. A match ends with the folder or file to name.
_SERVER_CODE: Final = re.compile(
    r"""/(_worker\.js(/|\Z) | \.?netlify/(edge-)?functions(-internal)?/ | cgi-bin/)
    | \A/functions/.*\.[cm]?[jt]s\Z
    | \.(php\d?|phtml|aspx?|ashx|cshtml|jsp|cfm|cgi)(\.(bak|old|orig)|~)?\Z""",
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)


class Selection(NamedTuple):
    """The files to deploy, and the names of the hidden files and folders that were left out."""

    plan: list[PlannedFile]
    hidden: list[str]


def unwanted_patterns(exclude: Sequence[str], *, include_hidden: bool) -> Sequence[str]:
    return exclude if include_hidden else (*HIDDEN_PATTERNS, *exclude)


def without(patterns: IgnorePatterns, site: str, plan: list[PlannedFile]) -> list[PlannedFile]:
    return [file for file in plan if not patterns.covers(file.name.removeprefix(f"{site}/"))]


def filter_files(
    site: str, files: list[PlannedFile], tell: Callable[[str], None], *, include_hidden: bool,
    exclude: Sequence[str] = (),
) -> Selection:  # fmt: skip
    """Return the files to publish. A pattern in `exclude` such as `!.htaccess` includes a hidden file."""
    plan = without(IgnorePatterns(unwanted_patterns(exclude, include_hidden=include_hidden)), site, files)
    warn_of_server_code([file.name.removeprefix(site) for file in plan], tell)
    return Selection(plan, hidden_among((file.name for file in set(files).difference(plan)), site))


def warn_of_server_code(paths: Sequence[str], tell: Callable[[str], None]) -> None:
    if code := {it[1 : found.end()] for it in paths if (found := _SERVER_CODE.search(uncompressed(it)))}:
        tell(
            "server code is not run, so visitors can download it with any secrets in it:"
            f" {names_text(sorted(code))}; leave it out unless it is meant to be read"
        )
