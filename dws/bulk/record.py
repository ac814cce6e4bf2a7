"""The record of an unfinished bulk change, and which changes exclude or finish each other. There is no I/O.

A record is the metadata of an empty page, so the balancer can list it while web servers are down.
"""

from posixpath import commonpath
from typing import Annotated, Final, Self

import msgspec
from msgspec.structs import replace

from dws.errors import Conflict
from dws.primitives.printable import shell_word
from dws.protocol.limits import EXTRA_MAX_BYTES, TIME_MAX
from dws.protocol.names import BULK_CHANGES, is_below, page_key

#: The key of the record in its page's user metadata.
EXTRA_KEY: Final = "change"
_KINDS: Final = (
    "restore",
    "undo",
    "mv",
    "put",
    "rm",
    "bucket rm",
    "site rm",
    "lost accept",
    "import",
    "apply",
)
#: This leaves room for the owner and the times.
_REQUEST_MAX_BYTES: Final = EXTRA_MAX_BYTES - 512


class Busy(Conflict):
    """A change did not start, because another one is at work on its pages."""


class BulkChange(msgspec.Struct, frozen=True):
    """A change of many pages that has begun. Times are Unix times on the balancer's clock.

    Attributes:
        kind: The command, such as "restore", "undo", "mv", "put", "rm", "bucket rm" or "apply".
        prefixes: The pages and folders that it changes.
        arguments: The arguments with which `dws KIND` continues it. They are empty if no command can.
        by: Who ran it last, as in the audit log.
        started_at: When its first run began.
        owner: The id of the run that is carrying it out, or "". That run keeps extending `owned_until`.
        is_partial: True if it covers only some of the pages in its folders.
    """

    kind: str
    prefixes: tuple[str, ...]
    arguments: tuple[str, ...] = ()
    by: str = ""
    started_at: Annotated[float, msgspec.Meta(ge=0, le=TIME_MAX)] = 0.0
    owner: str = ""
    owned_until: float = 0.0
    is_partial: bool = False

    @property
    def id(self) -> str:
        """Changes of one kind to the same prefixes have the same id, and continue each other."""
        return page_key("\n".join([self.kind, str(self.is_partial), *self.folders])).hex()[:10]

    @property
    def page(self) -> str:
        return BULK_CHANGES + self.id

    @property
    def is_running(self) -> bool:
        return bool(self.owner)

    @property
    def command(self) -> str:
        """The command that continues it, or "" if it must be repeated in the program that began it."""
        line = " ".join(map(shell_word, ["dws", *self.kind.split(), *self.arguments]))
        # Any write key can store a record, and operators paste this line.
        return line if self.arguments and self.kind in _KINDS and line.isprintable() else ""

    @property
    def folders(self) -> list[str]:
        return [it.removesuffix("/") + "/" for it in self.prefixes]

    def shortened(self) -> Self:
        """Return a record that fits in a page's metadata, if need be for a common folder of its prefixes."""
        for each in (self, replace(self, arguments=())):
            if len(msgspec.json.encode(each)) <= _REQUEST_MAX_BYTES:
                return each
        return replace(self, arguments=(), prefixes=(commonpath(self.prefixes),), is_partial=True)

    def excludes(self, other: "BulkChange") -> bool:
        """Return True if this change is running, and another run must keep away from its pages."""
        pairs = ((own, it) for own in self.folders for it in other.folders)
        return self.owner not in ("", other.owner) and any(is_below(a, b) or is_below(b, a) for a, b in pairs)

    def settles(self, other: "BulkChange", undone_to: float) -> bool:
        """Return True if nothing is left of an interrupted change once this one is done.

        `undone_to` is the time to which an undo returns its pages. It is 0 for the removal of a bucket or a
        site, and infinity for all other changes.
        """
        is_covered = not self.is_partial and all(it.startswith(tuple(self.folders)) for it in other.folders)
        refills = other.kind == "rm" and self.kind in ("put", "restore")
        return other.id == self.id or (is_covered and (refills or undone_to <= other.started_at))
