"""Decides what `dws put` does with arguments that `cp` would read differently.

For `put`, --to is a folder, and a directory stands for its contents. If `cp`'s reading is clearly meant, it
applies. If it may be meant, a user at a terminal is asked, and a script gets a warning.
"""

import os
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from pathlib import Path
from posixpath import basename, splitext
from typing import TYPE_CHECKING, Final

import click

from dws.cli import exposure, output, prompts
from dws.cli.files.mirror import PUT_TIMEOUT_S
from dws.cli.files.name_hints import is_folder
from dws.cli.session import Session
from dws.doctor.rules.sites import may_be_meant_as_site, scripts_blocked
from dws.errors import DwsError, Refused
from dws.primitives.printable import shell_word
from dws.protocol.names import check_name
from dws.sdk.inputs.content_types import UNKNOWN_TYPE, content_type
from dws.sdk.inputs.file_scan import folder_name, names_text
from dws.sdk.inputs.local_names import composed
from dws.tenancy.config import top_folder

if TYPE_CHECKING:
    from dws.sdk.client import Client

#: How long an optional lookup waits. A dry run also works without a cluster.
LOOKUP_TIMEOUT_S: Final = 3.0


class Reading(Enum):
    """What --to means for a single file."""

    FOLDER = auto()
    FILE = auto()
    PERHAPS_FILE = auto()
    UNRELATED_FILE = auto()


def reading_of(source: str, target: str, *, has_file: bool, has_folder: bool) -> Reading:
    """Compare a local file's name with the last segment of --to, given what is stored under that name."""
    suffix = splitext(target)[1].lower()
    has_same_suffix = suffix.islower() and suffix == splitext(source)[1].lower()
    if has_file and (source == target or has_same_suffix):
        return Reading.FILE
    if has_folder:
        return Reading.PERHAPS_FILE if has_file or (source == target and has_same_suffix) else Reading.FOLDER
    if has_file:
        return Reading.UNRELATED_FILE
    if source == target and has_same_suffix:
        return Reading.FILE
    # Folders have such names too, as in `put part-0.parquet --to /sales.parquet`.
    is_like_file = source == target or has_same_suffix or content_type(target) != UNKNOWN_TYPE
    return Reading.PERHAPS_FILE if is_like_file else Reading.FOLDER


def names_file(session: Session, paths: Sequence[str], to: str, *, may_ask: bool, dry_run: bool) -> bool:
    """Return True if --to is the page name of the only source, instead of its folder."""
    if len(paths) > 1 or to.endswith("/") or not os.path.isfile(paths[0]):
        return False
    check_name(to)
    source, (has_file, has_folder) = composed(Path(paths[0]).name), _look_up(session, to, dry_run)
    reading = reading_of(source, basename(to), has_file=has_file, has_folder=has_folder)
    if reading in (Reading.FILE, Reading.FOLDER):
        return reading is Reading.FILE
    remedy = f"use --as {shell_word(to)} to name the file, or --to {shell_word(to + '/')} for a folder"
    if may_ask and prompts.is_interactive():
        _require(f"replace {to} with {paths[0]}?" if has_file else f"store {paths[0]} as {to}?", remedy)
        return True
    if reading is Reading.UNRELATED_FILE:
        raise click.UsageError(output.printable(f"{to} is a stored file; {remedy}"))
    output.warn_of_each([f"--to names a folder, so the file becomes {to}/{source}; {remedy}"])
    return False


def keeps_folders(paths: Sequence[str], to: str, *, may_ask: bool) -> bool:
    """Return True if the directories among several sources keep their names, as `put site/*` intends."""
    folders = [it for it in paths if os.path.isdir(it) and folder_name(it)]
    if len(paths) == 1 or not folders:
        return False
    remedy = "add --with-folders to keep the directories' names, or write DIR/. for only the contents"
    prefix = to.rstrip("/") + "/"
    if may_ask and prompts.is_interactive():
        others = ", and the other directories likewise" * (len(folders) > 1)
        _require(f"store {folders[0]} as {prefix}{folder_name(folders[0])}/{others}?", remedy)
        return True
    output.warn_of_each([f"the contents of {names_text(folders)} are merged into {prefix}; {remedy}"])
    return False


def check_last_source(paths: Sequence[str], *, may_ask: bool) -> None:
    """Without --to, catch a last source that is meant as the target, as in `put photo.jpg /media`."""
    *others, last = paths
    if not (others and last.startswith("/")):
        return
    remedy = f"if that is the target, write --to {shell_word(last)}"
    if not os.path.lexists(last):
        raise DwsError(output.printable(f"{last}: no such local file or directory; {remedy}"))
    if os.path.isdir(last) and not any(map(os.path.isabs, others)):
        if not exposure.confirm_warnings([f"{last} is uploaded as a source; {remedy}"], may_ask=may_ask):
            raise Refused("nothing was stored")


def check_stray_sources(paths: Sequence[str], exclude: Sequence[str], *, may_ask: bool) -> None:
    """Catch the sources that a shell makes of an unquoted pattern, as in `put . --exclude drafts/*`."""
    sources = {Path(os.path.abspath(it)): it for it in paths}
    excluded = {Path(os.path.abspath(it)) for it in exclude if os.path.lexists(it)}
    nested = [it for it in sources if not sources.keys().isdisjoint(it.parents)]
    text = f"these sources lie inside another source: {names_text([sources[it] for it in nested])}"
    remedy = "put the pattern of --exclude in quotes"
    if {it.parent for it in nested} & {it.parent for it in excluded}:
        raise click.UsageError(output.printable(f"{text}; {remedy}"))
    if excluded and len(set(paths)) < len(paths):
        output.warn(f"some sources are named twice; {remedy}")
    warnings = [text] if nested else []
    kinds = {(it.parent, it.suffix) for it in excluded - sources.keys() if it.suffix}
    if len(paths) > 1 and (alike := [sources[it] for it in sources if (it.parent, it.suffix) in kinds]):
        warnings.append(f"uploading {names_text(alike)}; if a wildcard was meant to exclude that, {remedy}")
    if not exposure.confirm_warnings(warnings, may_ask=may_ask):
        raise Refused("nothing was stored")


def warn_of_clash(client: "Client", target: str) -> None:
    """After an upload, warn if its target is both a file and a folder. Errors become warnings."""
    name = target.rstrip("/")
    try:
        if name and any(client.stat([name])) and is_folder(client, name):
            output.warn_of_each([f"{name} is both a file and a folder; `dws mv` can rename either"])
    except DwsError as error:
        output.warn_of_each([f"could not check whether {name} is both a file and a folder: {error}"])


def warn_of_sandbox(client: "Client", names: Iterable[str]) -> None:
    """Warn if uploaded web pages seem to be meant as a site, but may run no scripts."""
    if not (pages := [name for name in names if name.count("/") > 1 and content_type(name) == "text/html"]):
        return
    try:
        config = client.internal.config()
    except DwsError as error:
        output.warn(f"could not check whether the uploaded web pages may run scripts: {error}")
        return
    for bucket in sorted({top_folder(name) for name in pages if may_be_meant_as_site(config, name)}):
        output.warn(exposure.finding_line(scripts_blocked(bucket)))


def _look_up(session: Session, name: str, dry_run: bool) -> tuple[bool, bool]:
    """Return whether a file and whether a folder of this name exists."""
    timeout_s = session.timeout_s or (LOOKUP_TIMEOUT_S if dry_run else PUT_TIMEOUT_S)
    try:
        with session.client(timeout_s=timeout_s) as client:
            is_bucket = name.count("/") == 1 and name[1:] in client.internal.config().buckets
            return any(client.stat([name])), is_bucket or is_folder(client, name)
    except DwsError as error:
        if not dry_run:
            raise
        output.warn_of_each([f"could not check whether {name} is a file or a folder: {error}"])
        return False, False


def _require(question: str, remedy: str) -> None:
    if not prompts.ask(question):
        raise Refused(output.printable(f"nothing was stored; {remedy}"))
