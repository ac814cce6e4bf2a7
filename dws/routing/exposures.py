"""Compares who can read a file or reach a backend before and after a change of files. There is no I/O."""

from typing import NamedTuple

from dws.access.guard_files import is_served
from dws.protocol.names import site_of
from dws.protocol.releases import is_state
from dws.routing.actions import Forward
from dws.routing.readers import Readers


def lost_guard(before: Readers, after: Readers, name: str, new_name: str) -> str:
    """Return the source of a guard without which content would be left under its new name, or "".

    Content that nobody can read afterwards loses nothing, unless it loses a password: that would be missed
    when the folder is published. Another guard in the place of the old one is no loss.
    """
    if not (guards := before.guards(name)):
        return ""
    # A redirect or a backend can hide the new name, but neither is a guard.
    is_only_shadowed = name != new_name and not after.guards(new_name) and after.is_published(new_name)
    if is_only_shadowed or after.is_open(new_name):
        return "" if before.is_open(name) else guards[0]
    return guards[0] if not after.guards(new_name) and before.passwords(name) else ""


def lost_backend_guard(before: Readers, after: Readers, name: str) -> str:
    """Return the source of a guard without which anyone would reach an app or a proxy at a name, or ""."""
    for host, path in after.addresses(name):
        way = after.way(host, path)
        if way.is_open and type(way.action) is Forward and (guards := before.way(host, path).guards):
            return guards[0]
    return ""


class Exposure(NamedTuple):
    """Content that gains readers. `source` is the guard or the release state that it loses, or ""."""

    name: str
    new_name: str
    source: str

    def __str__(self) -> str:
        if not self.source:
            return f"visitors cannot read {self.name}, but {self.new_name} would be public"
        if is_state(self.source):
            return f"a deployed site hides {self.name} from visitors, but would not hide {self.new_name}"
        return f"{self.name} would lose its guard ({self.source})"


def exposure_of(before: Readers, after: Readers, name: str, new_name: str) -> Exposure | None:
    """Return how content loses a guard or its privacy under its new name, or None.

    A site's release state stands for the files of all its releases.
    """
    if is_state(name):
        folder, before, after = (
            f"{site_of(name)}/",
            before.of_release(site_of(name)),
            after.of_release(site_of(name)),
        )
        examples = dict.fromkeys((*before.examples(folder), *after.examples(folder)))
        found = (exposure_of(before, after, it, it) for it in examples if is_served(it))
        return next((Exposure(name, new_name, it.source) for it in found if it), None)
    if not is_served(new_name):
        return None
    if source := lost_guard(before, after, name, new_name):
        return Exposure(name, new_name, source)
    if after.is_open(new_name) and not before.is_open(name):
        source = before.hiding_state(name)
        if source or (after.is_published(new_name) and not before.is_published(name)):
            return Exposure(name, new_name, source)
    return None


def widens(before: Readers, after: Readers, name: str) -> bool:
    """Return True if other rule files or releases give a file any new reader, even one with a password."""
    if not is_served(name):
        return False
    if before.hiding_state(name) and not after.hiding_state(name):
        return True
    if (old := before.file_password(name)) is None:
        return bool(before.denials and lost_guard(before, after, name, name))
    new = after.file_password(name)
    return new is None or (not new.error and bool(old.error or new.digests - old.digests))
