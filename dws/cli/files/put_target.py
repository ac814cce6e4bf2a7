"""Decides what `dws put` does with arguments that `cp` would read differently.

For `put`, --to is a folder, and a directory stands for its contents. If `cp`'s reading is clearly meant, it
applies. If it may be meant, a user at a terminal is asked, and a script is refused.
"""

import os
from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import cached_property, partial
from pathlib import Path
from posixpath import basename, splitext
from typing import Final, TypeVar

import click

from dws.cli import output, prompts
from dws.cli.files.mirror import PUT_TIMEOUT_S
from dws.cli.files.name_hints import is_folder
from dws.cli.session import Session
from dws.errors import DwsError, ErrorReason
from dws.hazards import Hazard, Unsafe
from dws.primitives.printable import shell_word
from dws.protocol.names import check_name
from dws.sdk.client import Client
from dws.sdk.inputs.content_types import UNKNOWN_TYPE, content_type
from dws.sdk.inputs.file_scan import folder_name
from dws.sdk.inputs.local_names import composed
from dws.tenancy.config import ClusterConfig

#: How long an optional lookup waits. A dry run also works without a cluster.
LOOKUP_TIMEOUT_S: Final = 3.0

_Answer = TypeVar("_Answer")


class Connection:
    """The one client of an upload. It connects on first use, so that local errors need no cluster."""

    def __init__(self, session: Session, *, dry_run: bool) -> None:
        self.session, self.dry_run = session, dry_run

    @cached_property
    def config(self) -> ClusterConfig | None:
        return self.look_up(lambda client: client.internal.config())

    @cached_property
    def client(self) -> Client:
        timeout_s = self.session.timeout_s or (LOOKUP_TIMEOUT_S if self.dry_run else PUT_TIMEOUT_S)
        client = self.session.client(timeout_s=timeout_s)
        click.get_current_context().call_on_close(client.close)
        return client

    def look_up(self, ask: Callable[[Client], _Answer]) -> _Answer | None:
        """Ask the cluster before the upload. A dry run also works without a cluster, and then gets None."""
        try:
            return ask(self.client)
        except DwsError as error:
            if not self.dry_run:
                raise
            output.warn_of_each([f"could not check the target, so a real upload may differ: {error}"])
            return None


class Reading(Enum):
    """What --to means for a single file."""

    FOLDER = auto()
    FILE = auto()
    PERHAPS_FILE = auto()


def reading_of(source: str, target: str, *, has_file: bool, has_folder: bool) -> Reading:
    """Compare a local file's name with the last segment of --to, given what is stored under that name."""
    suffix = splitext(target)[1].lower()
    has_same_suffix = suffix.islower() and suffix == splitext(source)[1].lower()
    if has_file and (source == target or has_same_suffix):
        return Reading.FILE
    if has_folder:
        return Reading.PERHAPS_FILE if has_file or (source == target and has_same_suffix) else Reading.FOLDER
    if has_file:
        return Reading.PERHAPS_FILE
    if source == target and has_same_suffix:
        return Reading.FILE
    # Folders have such names too, as in `put part-0.parquet --to /sales.parquet`.
    is_like_file = source == target or has_same_suffix or content_type(target) != UNKNOWN_TYPE
    return Reading.PERHAPS_FILE if is_like_file else Reading.FOLDER


def names_file(connection: Connection, paths: Sequence[str], to: str, *, may_ask: bool) -> bool:
    """Return True if --to is the page name of the only source, instead of its folder."""
    if len(paths) > 1 or to.endswith("/") or not os.path.isfile(paths[0]):
        return False
    check_name(to)
    source = composed(Path(paths[0]).name)
    has_file, has_folder = connection.look_up(partial(_stored_as, to)) or (False, False)
    reading = reading_of(source, basename(to), has_file=has_file, has_folder=has_folder)
    if reading in (Reading.FILE, Reading.FOLDER):
        return reading is Reading.FILE
    remedy = f"use --as {shell_word(to)} to name the file, or --to {shell_word(to + '/')} for a folder"
    question = f"replace {to} with {paths[0]}?" if has_file else f"store {paths[0]} as {to}?"
    if may_ask and prompts.is_interactive() and prompts.ask(question):
        return True
    raise _unclear(f"{to} is a stored file" if has_file else f"{to} could be a file or a folder", remedy)


def keeps_folders(paths: Sequence[str], to: str, *, may_ask: bool) -> bool:
    """Return True if the directories among several sources keep their names, as `put site/*` intends."""
    folders = [it for it in paths if os.path.isdir(it) and folder_name(it)]
    if len(paths) == 1 or not folders:
        return False
    remedy = "add --with-folders to keep the directories' names, or write DIR/. for only the contents"
    prefix = to.rstrip("/") + "/"
    others = ", and the other directories likewise" * (len(folders) > 1)
    question = f"store {folders[0]} as {prefix}{folder_name(folders[0])}/{others}?"
    if may_ask and prompts.is_interactive() and prompts.ask(question):
        return True
    raise _unclear(f"the contents of these directories would be merged into {prefix}", remedy, folders)


def check_last_source(paths: Sequence[str]) -> None:
    """Without --to, catch a last source that is meant as the target, as in `put photo.jpg /media`."""
    *others, last = paths
    if not (others and last.startswith("/")):
        return
    remedy = f"if that is the target, write --to {shell_word(last)}"
    if not os.path.lexists(last):
        raise DwsError(output.printable(f"{last}: no such local file or directory; {remedy}"))
    if os.path.isdir(last) and not any(map(os.path.isabs, others)):
        raise _unclear(f"{last} would be uploaded as a source", f"{remedy}, and otherwise add --to /")


def check_stray_sources(paths: Sequence[str], exclude: Sequence[str]) -> None:
    """Catch the sources that a shell makes of an unquoted pattern, as in `put . --exclude drafts/*`."""
    sources = {Path(os.path.abspath(it)): it for it in paths}
    excluded = {Path(os.path.abspath(it)) for it in exclude if os.path.lexists(it)}
    kinds = {(it.parent, it.suffix) for it in excluded - sources.keys() if it.suffix}
    remedy = "put the pattern of --exclude in quotes"
    if nested := [sources[it] for it in sources if not sources.keys().isdisjoint(it.parents)]:
        raise _unclear("these sources lie inside another source", remedy if excluded else "omit them", nested)
    if excluded and (repeated := [it for it, count in Counter(paths).items() if count > 1]):
        raise _unclear("these sources are named twice", remedy, repeated)
    if len(paths) > 1 and (alike := [sources[it] for it in sources if (it.parent, it.suffix) in kinds]):
        text = "this would upload files that a wildcard may be meant to exclude"
        raise _unclear(text, f"{remedy}, or omit an --exclude that names no source", alike)


def warn_of_clash(client: Client, target: str) -> None:
    """After an upload, warn if its target is both a file and a folder. Errors become warnings."""
    name = target.rstrip("/")
    try:
        if name and any(client.stat([name])) and is_folder(client, name):
            output.warn_of_each([f"{name} is both a file and a folder; `dws mv` can rename either"])
    except DwsError as error:
        output.warn_of_each([f"could not check whether {name} is both a file and a folder: {error}"])


def _stored_as(name: str, client: Client) -> tuple[bool, bool]:
    """Return whether a file and whether a folder of this name exists."""
    is_bucket = name.count("/") == 1 and name[1:] in client.internal.config().buckets
    return any(client.stat([name])), is_bucket or is_folder(client, name)


def _unclear(text: str, remedy: str, names: Sequence[str] = ()) -> Unsafe:
    return Unsafe([Hazard(ErrorReason.NO_EFFECT, text, names, remedy)])
