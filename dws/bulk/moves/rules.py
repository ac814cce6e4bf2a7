"""Which moves are allowed. This module does no I/O."""

from collections.abc import Collection
from enum import StrEnum
from operator import attrgetter
from typing import NamedTuple

from dws.bulk.record import BulkChange
from dws.errors import BadRequest, Conflict, Refused
from dws.hazards import ALLOW_PUBLIC, Consent
from dws.protocol.extras import TAGS
from dws.protocol.messages import ABSENT, PageStat, Record
from dws.protocol.names import check_path
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT, Domain


class Option(StrEnum):
    """What a move does only if the user asks for it."""

    MERGE = "merge"
    ACROSS_BUCKETS = "across_buckets"

    @property
    def flag(self) -> str:
        return f"--{self.replace('_', '-')}"


class NeedsOption(Refused):
    """A move was refused, but `option` would allow it."""

    def __init__(self, option: Option, text: str) -> None:
        super().__init__(text)
        self.option = option


class Move(NamedTuple):
    """A request to give a file or a folder the name `target`. The names of folders end with a slash."""

    source: str
    target: str
    options: Collection[Option] = ()
    consent: Consent = Consent()

    @property
    def is_folder(self) -> bool:
        return self.source.endswith("/")

    def includes(self, name: str) -> bool:
        return name.startswith(self.source) if self.is_folder else name == self.source

    def new_name(self, name: str) -> str:
        return self.target + name.removeprefix(self.source)

    def as_change(self, by: str) -> BulkChange:
        names = (self.source, self.target)
        flags = [it.flag for it in Option if it in self.options]
        flags += ["--allow-public"] * (ALLOW_PUBLIC in self.consent.options)
        return BulkChange("mv", names, (*names, *flags), by)

    def require(self, option: Option, reason: str) -> None:
        if option not in self.options:
            raise NeedsOption(option, reason)


def check_names(move: Move) -> None:
    for name in (move.source, move.target):
        if name != ROOT:
            check_path("", name.removesuffix("/"))
    if move.is_folder != move.target.endswith("/"):
        raise BadRequest("the source and the target must both be files, or both be folders that end with /")
    if move.source == move.target:
        raise BadRequest(f"{move.source} already has that name")
    if move.includes(move.target):
        raise BadRequest(f"cannot move {move.source} into itself")


def check_config(move: Move, config: ClusterConfig) -> None:
    """Refuse a move that would leave a domain without its folder, or hand files to another bucket's keys."""
    for domain in config.in_use(Domain):
        if move.includes(domain.prefix):
            raise Refused(f"the domain {domain.host} serves {domain.prefix}, so that folder cannot be moved")
    folders = {folder_of(move.source), folder_of(move.target)}
    # Grants can also name a top-level folder that has no settings.
    if len(folders) > 1 and (config.keys or any(it in config.buckets for it in folders - {ROOT})):
        reason = f"{move.target} is in another bucket than {move.source}, so other keys may read it"
        move.require(Option.ACROSS_BUCKETS, reason)


def target_condition(move: Move, record: Record, existing: Record | None) -> int:
    """Return the version that a file's new name must have when it is written. No content is ever replaced."""
    name = move.new_name(record.name)
    check_path("", name)
    if move.includes(name):
        raise Refused(f"{record.name} would become {name}, which is inside the source; rename it first")
    if existing is None:
        return ABSENT
    if existing.digest != record.digest:
        raise Conflict(f"{name} already exists; remove it first, or choose another name")
    move.require(Option.MERGE, f"{name} already exists, with the same content")
    return existing.version


def is_copy(record: Record, existing: PageStat | None) -> bool:
    """Return True if a file's new name has all that a move would store, as after an interrupted move."""
    stored = attrgetter("digest", "content_type", "extra", "expires", "copies")
    return bool(existing and existing.live_copies and stored(existing.record) == stored(record))


def is_outdated_copy(source: Record, copy: Record, *, keeps_expiry: bool) -> bool:
    """Return True if a copy has the content of its source, but other tags or another expiry."""
    has_other_tags = source.extra.get(TAGS) != copy.extra.get(TAGS)
    has_other_expiry = keeps_expiry and source.expires != copy.expires
    return source.digest == copy.digest and (has_other_tags or has_other_expiry)
