"""Releases of a site: how they lie in pages, and how the list of them changes.

Guarantees: the page `state` alone says what is shown, so a site changes at one moment. All else is a blob, a
page that is named by its digest and so never changes: files, manifests and their parts. A manifest is cut
into parts by a hash of the paths, so a changed file changes one small part.

A site is a prefix without its last slash: "/blog", or "" for all. A path is the rest of a name:
"/index.html". Times are seconds since 1970.
"""

from collections.abc import Mapping
from hmac import compare_digest
from typing import Annotated, Final, Self, TypeVar
from urllib.parse import quote
from zlib import crc32

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct
from msgspec.structs import replace

from dws.errors import IntegrityError, OverBound, Refused
from dws.limits import MIB
from dws.names import RELEASES_FOLDER

#: Of the state, and with that of all that it names.
FORMAT: Final = 1
PREVIEW: Final = f"{RELEASES_FOLDER}preview/"
#: Pages in that folder by which deploys keep out of each other's way. They are no part of a release.
LOCKS: Final = (f"{RELEASES_FOLDER}turn", f"{RELEASES_FOLDER}next", f"{RELEASES_FOLDER}fence")
#: Before a site, the path at which gateways take its deploys.
DEPLOY: Final = "/_dws/deploy"

FILES_MAX: Final = 250_000
#: Of a manifest, and of each of its parts.
PART_MAX_BYTES: Final = MIB
KEEP_MAX: Final = 100
#: Releases beyond `keep` whose grace has not ended. Of more, the oldest lose it.
RETIRED_MAX: Final = 100
GRACE_MAX_S: Final = 365 * 86_400
_PART_FILES: Final = 128
_PARTS_MAX: Final = 2048

Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
_Stored = TypeVar("_Stored")


# -- names -------------------------------------------------------------------------------------------


def state_name(site: str) -> str:
    return f"{site}{RELEASES_FOLDER}state"


def blob_name(site: str, digest: bytes) -> str:
    # Before the state in the order of names, so a restore brings that back last.
    return f"{site}{RELEASES_FOLDER}blobs/{digest.hex()}"


def preview_path(site: str, release: "Release") -> str:
    return f"{quote(site)}{PREVIEW}{release.secret}"


# -- manifests ---------------------------------------------------------------------------------------


class File(Struct, frozen=True, array_like=True, gc=False):
    """Its content type is that of its path, not of its blob."""

    digest: Digest
    size: Annotated[int, Meta(ge=0)]


class Manifest(Struct, frozen=True):
    """parts: the digest of each."""

    parts: Annotated[tuple[Digest, ...], Meta(min_length=1, max_length=_PARTS_MAX)]

    def part_of(self, path: str) -> bytes:
        """The one part that has the path, if the release has."""
        return self.parts[_part_index(path, len(self.parts))]


def check_count(files: int) -> None:
    if files > FILES_MAX:
        raise OverBound(f"a release has at most {FILES_MAX:,} files, and these are {files:,}")


def pack_manifest(files: Mapping[str, File]) -> tuple[bytes, dict[bytes, bytes]]:
    """Its digest, and the blobs of it and its parts by theirs."""
    check_count(len(files))
    # A power of two: a site is cut anew only when it has doubled.
    parts: list[dict[str, File]] = [{} for _ in range(1 << (len(files) // _PART_FILES).bit_length())]
    for path in sorted(files):
        parts[_part_index(path, len(parts))][path] = files[path]
    blobs = [msgspec.msgpack.encode(part) for part in parts]
    manifest = msgspec.msgpack.encode(Manifest(tuple(blake3(blob).digest() for blob in blobs)))
    return blake3(manifest).digest(), {blake3(blob).digest(): blob for blob in (manifest, *blobs)}


def read_manifest(data: bytes) -> Manifest:
    return _read(data, Manifest, "a release's manifest")


def read_part(data: bytes) -> dict[str, File]:
    """Files by their paths."""
    return _read(data, dict[str, File], "a part of a release's manifest")


def _part_index(path: str, parts: int) -> int:
    return crc32(path.encode()) % parts


# -- the state ---------------------------------------------------------------------------------------


class Release(Struct, frozen=True, omit_defaults=True):
    number: int
    manifest: bytes
    """Its digest. Empty: the release is the ordinary pages below the site, where they lie."""
    secret: str
    """Opens its preview, and tells a deploy that is tried again that it has taken effect."""
    made_at: float
    by: str = ""
    files: int = 0
    size_bytes: int = 0
    shown_at: float = 0.0
    """When it last became the shown one; 0: never, it is a preview."""
    grace_until: float = 0.0
    """Pages of it that are open get their parts until then."""
    previous: int = 0
    """The one that it replaced."""
    is_retired: bool = False
    """It is beyond `keep`, and there for its grace alone."""


class State(Struct, frozen=True):
    """releases: by number. shown: 0 while there are only previews; then visitors see what they would without
    this state."""

    format: int = FORMAT
    releases: tuple[Release, ...] = ()
    shown: int = 0
    last_number: int = 0
    keep: int = 10
    grace_s: float = 3 * 86_400.0
    replaced_version: int = 0
    """Ordinary pages of higher versions were put after a deploy replaced them, and have no grace."""

    @property
    def current(self) -> Release | None:
        return self.release(self.shown)

    @property
    def hides_pages(self) -> bool:
        """Whether a deployed release is shown in place of the ordinary pages."""
        return bool(self.current and self.current.manifest)

    @property
    def kept(self) -> list[Release]:
        """Those that can be shown."""
        return [each for each in self.releases if not each.is_retired]

    @property
    def manifests(self) -> set[bytes]:
        return {each.manifest for each in self.releases if each.manifest}

    def with_secret(self, secret: str) -> Release | None:
        given = secret.encode(errors="replace")
        return next((each for each in self.releases if compare_digest(each.secret.encode(), given)), None)

    def release(self, number: int) -> Release | None:
        return next((each for each in self.releases if each.number == number), None)

    def in_grace(self, now: float) -> list[Release]:
        """Those that were replaced and still serve their open pages, the last one first."""
        return [each for each in self._latest_first() if now < each.grace_until]

    def graces_cut(self, grace_s: float, now: float) -> Self:
        """No replaced release has more than this left: so a file that was deployed by mistake can go."""
        until = _grace_end(grace_s, now)
        cut = (replace(each, grace_until=min(each.grace_until, until)) for each in self.releases)
        return replace(self, releases=tuple(cut))

    def deployed(self, release: Release, now: float, *, is_preview: bool = False) -> Self:
        """Nothing is added by a deploy that has taken effect before, or that would show what is shown."""
        is_same = not is_preview and self.current is not None and self.current.manifest == release.manifest
        if is_same or self.with_secret(release.secret):
            return self.pruned(now)
        state = self.adding(release)
        return (state if is_preview else state.showing(state.last_number, now)).pruned(now)

    def adding(self, release: Release) -> Self:
        """With it as a preview, by the next number."""
        number = self.last_number + 1
        return replace(self, releases=(*self.releases, replace(release, number=number)), last_number=number)

    def showing(self, number: int, now: float) -> Self:
        return self._switched(replace(self.kept_release(number), previous=self.shown), now)

    def rolled_back(self, number: int | None, now: float) -> Self:
        """To that one, or to the one that the shown one replaced."""
        if number is None:
            number = self.current.previous if self.current else 0
            if not number:
                raise Refused("no release was shown before this one")
        release = self.kept_release(number)
        if not release.shown_at:
            raise Refused(f"release {number} is a preview, and was never shown: `dws release` shows it")
        return self._switched(release, now)

    def restored(self, saved: "State", now: float) -> Self:
        """Showing what a backup's state showed. No release goes, and no number is given twice."""
        if (was := saved.current) is None:
            return self
        state = self if self.with_secret(was.secret) else self.adding(was)
        [release] = (each for each in state.releases if each.secret == was.secret)
        return state._switched(replace(release, previous=self.shown, is_retired=False), now)

    def pruned(self, now: float) -> Self:
        """With the `keep` that were shown last, and as many previews, which so push out no way back."""
        shown = [each for each in self._latest_first() if each.shown_at and not each.is_retired][: self.keep]
        previews = [each for each in self.releases if not each.shown_at][-self.keep :]
        retired = [replace(each, is_retired=True) for each in self.in_grace(now) if each not in shown]
        staying = sorted(shown + previews + retired[:RETIRED_MAX], key=lambda each: each.number)
        return replace(self, releases=tuple(staying))

    def kept_release(self, number: int) -> Release:
        release = self.release(number)
        if release is None or release.is_retired:
            there = ", ".join(str(each.number) for each in self.kept) or "none"
            raise Refused(f"release {number} is not among those that are kept: {there}")
        return release

    def _switched(self, release: Release, now: float) -> Self:
        if release.number == self.shown:
            return self
        changed, shown_at = {}, now
        if old := self.current:
            changed[old.number] = replace(old, grace_until=_grace_end(self.grace_s, now))
            # The order of these times says what is kept, and deployers' clocks differ.
            shown_at = max(now, old.shown_at + 0.001)
        changed[release.number] = replace(release, shown_at=shown_at, grace_until=0.0)
        releases = tuple(changed.get(each.number, each) for each in self.releases)
        return replace(self, releases=releases, shown=release.number)

    def _latest_first(self) -> list[Release]:
        return sorted(self.releases, key=lambda each: -each.shown_at)


def _grace_end(grace_s: float, now: float) -> float:
    """A grace of 0 has ended also at a gateway whose clock is behind the deployer's."""
    return now + grace_s if grace_s else 0.0


class _Versioned(Struct):
    format: int


def pack_state(state: State) -> bytes:
    return msgspec.msgpack.encode(state)


def read_state(data: bytes) -> State:
    """Raises IntegrityError, or Refused if a later dws wrote it."""
    what = "the list of the site's releases"
    if (found := _read(data, _Versioned, what).format) != FORMAT:
        raise Refused(f"{what} has format {found}, and this dws reads format {FORMAT}: upgrade it")
    return _read(data, State, what)


def _read(data: bytes, kind: type[_Stored], what: str) -> _Stored:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise IntegrityError(f"{what} cannot be read: {error}") from None
