"""The filter for the files of deploys, zips and edits. It leaves out hidden files."""

from collections.abc import Sequence
from typing import NamedTuple

from dws.sdk.inputs.file_scan import HIDDEN_PATTERNS, PlannedFile, hidden_among
from dws.sdk.inputs.ignore_patterns import IgnorePatterns


class Selection(NamedTuple):
    """The files to deploy, and the names of the hidden files and folders that were left out."""

    plan: list[PlannedFile]
    hidden: list[str]


def unwanted_patterns(exclude: Sequence[str], *, include_hidden: bool) -> Sequence[str]:
    return exclude if include_hidden else (*HIDDEN_PATTERNS, *exclude)


def without(patterns: IgnorePatterns, site: str, plan: list[PlannedFile]) -> list[PlannedFile]:
    return [file for file in plan if not patterns.covers(file.name.removeprefix(f"{site}/"))]


def filter_files(
    site: str, files: list[PlannedFile], *, include_hidden: bool, exclude: Sequence[str] = ()
) -> Selection:
    """Return the files to publish. A pattern in `exclude` such as `!.htaccess` includes a hidden file."""
    plan = without(IgnorePatterns(unwanted_patterns(exclude, include_hidden=include_hidden)), site, files)
    return Selection(plan, hidden_among((file.name for file in set(files).difference(plan)), site))
