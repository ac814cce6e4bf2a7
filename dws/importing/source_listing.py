"""The keys of an import's source, from two different listings, because either may skip keys.

Listings may come in any order, so they are sorted on disk. All requests go through a `ReadPage` function.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from heapq import merge
from itertools import chain, groupby
from operator import attrgetter, itemgetter
from typing import Final

from dws.backup.stores.interface import StoreError, StoreUnavailable
from dws.importing.source_documents import NULL_VERSION, ListingPage, SourceKey, SourceVersion, grouped_by_key
from dws.runtime.spill import Sorter, SpilledList

_PAGE_KEYS: Final = 1000
_SEAWEED_ID: Final = re.compile("[0-9a-f]{32}")
#: SeaweedFS makes a version id when an upload starts, and dates the version when it ends.
_UPLOAD_MAX_NS: Final = 86_400e9
_UNLISTED: Final = (
    "the source lists it as an object, but not among its versions; run the import again, and if this remains,"
    " copy it with `aws s3 cp`"
)


class Api(Enum):
    """The requests that list a bucket, in order of preference."""

    VERSIONS = auto()
    OBJECTS_V2 = auto()
    OBJECTS_V1 = auto()


ReadPage = Callable[[Api, Mapping[str, str]], ListingPage]
_Versions = tuple[SourceVersion, ...]


class SourceListing:
    """Lists the keys of one bucket that start with `prefix`.

    Attributes:
        api: The best request that the source has accepted.
        is_minio: True once a listing has had MinIO's extensions.
    """

    def __init__(
        self, bucket: str, read_page: ReadPage, may_have_versions: Callable[[], bool], prefix: str = ""
    ) -> None:
        self._bucket, self._read_page, self._prefix = bucket, read_page, prefix
        self._may_have_versions = may_have_versions
        self.api = Api.VERSIONS
        self.is_minio = self._is_seaweed = self._have_listings_agreed = False

    def start(self) -> Iterator[ListingPage]:
        """Request the first page of the best listing that the source offers, and return all pages."""
        self.api, pages = self._first_accepted(list(Api), _PAGE_KEYS)
        return pages

    def keys(self) -> Iterator[SourceKey]:
        """Yield the keys of both listings in ascending order."""
        listed = Sorter(list[SourceVersion], attrgetter("key"), self._first_listing())
        # Listings take most of the time of a pass over MinIO, so one successful check per run must do.
        is_checked = self.is_minio and self._have_listings_agreed
        others = Sorter(list[SourceVersion], attrgetter("key"), () if is_checked else self._second_listing())
        have_agreed = True
        for key, versions, current in _paired(grouped_by_key(listed, self._bucket), others):
            if not all(any(_is_same_content(it, own) for own in reversed(versions)) for it in current):
                have_agreed, versions = False, self._reconciled(versions, current)
            yield SourceKey(key, _in_seaweed_order(versions) if self._is_seaweed else versions)
        self._have_listings_agreed = have_agreed

    def versions_of(self, key: str) -> _Versions:
        """Return a key's versions, oldest first, from a listing that starts at this key."""
        found = list(self._seaweed_versions(key)) if self._is_seaweed else []
        for page in self._pages(self.api, {"prefix": key}):
            found += (it for it in page.versions if it.key == key)
            if page.versions and page.versions[-1].key > key:
                break
        return next(grouped_by_key(found, self._bucket)).versions if found else ()

    def _first_listing(self) -> Iterator[SourceVersion]:
        page_ends, has_other_ids = SpilledList(list[str]), False
        for page in self.start():
            self.is_minio |= any(it.listed_labels for it in page.versions)
            ids = (it.version_id for it in page.versions if it.version_id != NULL_VERSION)
            has_other_ids = has_other_ids or not all(map(_SEAWEED_ID.fullmatch, ids))
            if page_end := page.following.get("key-marker"):
                page_ends.append(page_end)
            yield from page.versions
        # A proxy can replace the Server header, so a store counts as SeaweedFS unless its listing differs.
        is_other = has_other_ids or self.is_minio or self.api is not Api.VERSIONS
        self._is_seaweed = not is_other and self._may_have_versions()
        if self._is_seaweed:
            yield from self._skipped_by_seaweed(self._prefix, page_ends)

    def _second_listing(self) -> Iterator[SourceVersion]:
        """Yield the current objects, from another request if possible, and with pages that end elsewhere."""
        apis = [*(it for it in Api if it.value > self.api.value), self.api]
        for page in self._first_accepted(apis, max(1, _PAGE_KEYS - 3))[1]:
            yield from (it for it in page.versions if it.is_latest and not it.is_delete_marker)

    def _reconciled(self, versions: _Versions, current: Sequence[SourceVersion]) -> _Versions:
        """Return the versions of a key about which the two listings disagree."""
        is_plain = self.api is not Api.VERSIONS or not self._may_have_versions()
        if is_plain and all(it.version_id == NULL_VERSION for it in versions):
            return (current[-1],)
        if not all(any(_is_same_upload(it, own) for own in versions) for it in current):
            versions = self.versions_of(current[-1].key)
        return versions or (current[-1]._replace(obstacle=_UNLISTED),)

    def _skipped_by_seaweed(self, prefix: str, page_ends: Iterable[str]) -> Iterator[SourceVersion]:
        """Yield the versions that SeaweedFS may have skipped after pages that ended at these keys.

        It walks its directories by name, and keeps the versions of `a` in a directory `a.versions`. So it
        reaches `a-b` after `a/b`, and `a` after both, but a page omits all keys below the previous page's
        last one. A plain listing cannot reveal all of these, because it lacks the deleted keys.
        """
        previous = ""
        for page_end in page_ends:
            for length in range(max(1, len(prefix)), len(page_end) + 1):
                stem, following = page_end[:length], page_end[length : length + 1]
                if following > "/" or previous[: length + 1] == stem + following:
                    continue
                yield from self._seaweed_versions(stem)
                if following == "/" and stem != prefix:
                    yield from self._seaweed_range({"prefix": stem, "delimiter": "/"}, f"{stem}/")
            previous = page_end

    def _seaweed_range(self, query: Mapping[str, str], end: str) -> Iterator[SourceVersion]:
        """Yield all versions with a prefix whose keys sort before `end`, also those in folders."""
        prefix, page_ends = query["prefix"], SpilledList(list[str])
        for page in self._pages(Api.VERSIONS, query):
            yield from (it for it in page.versions if prefix <= it.key < end)
            for folder in (it for it in page.folders if prefix < it < end):
                yield from self._seaweed_range({"prefix": folder}, end)
            if (page_end := page.following.get("key-marker", end)) >= end:
                break
            page_ends.append(page_end)
        yield from self._skipped_by_seaweed(prefix, page_ends)

    def _seaweed_versions(self, key: str) -> Iterator[SourceVersion]:
        """Yield a key's versions, except the null version. SeaweedFS matches a prefix against directories."""
        for page in self._pages(Api.VERSIONS, {"prefix": f"{key}.versions"}):
            yield from (it for it in page.versions if it.key == key)

    def _first_accepted(self, apis: Sequence[Api], page_keys: int) -> tuple[Api, Iterator[ListingPage]]:
        """Start the first of these listings that the source accepts, or raise the first refusal."""
        query = {"max-keys": str(page_keys)} | ({"prefix": self._prefix} if self._prefix else {})
        refusals = []
        for api in apis:
            pages = self._pages(api, query)
            try:
                return api, chain([next(pages)], pages)
            except StoreUnavailable:
                raise
            except StoreError as error:
                refusals.append(error)
        raise refusals[0]

    def _pages(self, api: Api, query: Mapping[str, str]) -> Iterator[ListingPage]:
        query = {"max-keys": str(_PAGE_KEYS), **query}
        page, count, landmark = self._read_page(api, query), 1, None
        yield page
        while page.following:
            if page.following == landmark:
                raise StoreError(f"cannot list s3://{self._bucket}: the store repeats a page of its listing")
            if count.bit_count() == 1:  # Brent's algorithm finds a cycle of any length in constant memory.
                landmark = page.following
            page, count = self._read_page(api, {**query, **page.following}), count + 1
            yield page


def _paired(
    first: Iterable[SourceKey], second: Iterable[SourceVersion]
) -> Iterator[tuple[str, _Versions, _Versions]]:
    """Yield each key of two sorted listings, with its entries in both."""
    left = ((key, versions, _Versions()) for key, versions in first)
    right = ((key, _Versions(), tuple(group)) for key, group in groupby(second, attrgetter("key")))
    for key, group in groupby(merge(left, right, key=itemgetter(0)), itemgetter(0)):
        sides = list(group)
        yield key, sides[0][1], sides[-1][2]


def _is_same_content(one: SourceVersion, other: SourceVersion) -> bool:
    return one.etag == other.etag and one.size_bytes == other.size_bytes


def _is_same_upload(plain: SourceVersion, version: SourceVersion) -> bool:
    """Compare without the ETag, which SeaweedFS lists wrongly for an empty or a large null version."""
    is_null = version.version_id == NULL_VERSION and not version.is_delete_marker
    return is_null and (plain.modified, plain.size_bytes) == (version.modified, version.size_bytes)


def from_generations(versions: _Versions) -> _Versions:
    """Return Google's generations of a key as S3 versions. Google has no delete markers."""
    versions = tuple(sorted(versions, key=lambda it: (it.is_latest, len(it.version_id), it.version_id)))
    if (last := versions[-1]).is_latest:
        return versions
    marker = SourceVersion(last.key, f"{last.version_id}-deleted", last.modified, is_delete_marker=True)
    return (*versions, marker._replace(is_latest=True))


def _in_seaweed_order(versions: _Versions) -> _Versions:
    """Sort a key's versions. SeaweedFS lists whole seconds, and calls every null version the latest."""
    if any(it.is_latest and it.version_id != NULL_VERSION for it in versions):
        versions = tuple(
            it._replace(is_latest=False) if it.version_id == NULL_VERSION else it for it in versions
        )
    return tuple(sorted(versions, key=lambda it: (it.is_latest, _written_at_ns(it))))


def _written_at_ns(version: SourceVersion) -> float:
    """Return the time in a version id of SeaweedFS, or else the listed time."""
    listed_ns = version.modified * 1e9
    number = int(version.version_id[:16], 16) if _SEAWEED_ID.fullmatch(version.version_id) else 0
    in_id_ns = min(number, 2**63 - 1 - number)  # Newer releases count downwards.
    return in_id_ns if abs(in_id_ns - listed_ns) < _UPLOAD_MAX_NS else listed_ns
