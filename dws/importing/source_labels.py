"""Reads the tags and locks of a source's versions, as far as the store and the credentials allow."""

from collections import Counter
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final, TypeVar

from dws.backup.stores.interface import StoreDenied, StoreError, StoreUnavailable
from dws.backup.stores.s3_failures import NotSupported, refusal_behind
from dws.backup.stores.s3_reader import Request, S3Reader
from dws.importing.source_documents import LEGAL_HOLD, LOCK_MODE, labels_in, parse_lock, parse_tags
from dws.importing.source_versions import Labels, SourceVersion

_Result = TypeVar("_Result")

#: After about this many refusals in a row, a subresource is requested only if headers show that it exists.
_REFUSALS_MAX: Final = 32


class LabelReader:
    """Reads the labels of one bucket's versions, for several threads. Methods raise the store's errors.

    Attributes:
        hidden: The subresources, such as `tagging`, that the source has refused to show.
    """

    def __init__(
        self, reader: S3Reader, content_request: Callable[[SourceVersion], Request],
        may_have_locks: Callable[[], bool],
    ) -> None:  # fmt: skip
        self._reader, self._content_request, self._may_have_locks = reader, content_request, may_have_locks
        self.hidden = set[str]()
        self._may_read_tags: bool | None = None
        self._supports_tags = True
        self._refusals = Counter[str]()

    def read(self, version: SourceVersion, headers: dict[str, str], *, is_head: bool) -> Labels:
        """Return the labels of the version that a response describes."""
        if version.key.endswith("/") and headers.get("server", "").startswith("SeaweedFS"):
            # It looks for the versions of a directory for twelve seconds, and then reports it as missing.
            if "x-amz-tagging-count" not in headers:
                return labels_in(headers, ())
        tags = self._tags(version, headers, is_head)
        # Headers leave out a lock that the credentials may not read. MinIO's listing does not.
        labels = version.listed_labels or self._lock_of(version, headers)
        return labels._replace(is_partial=True) if tags is None else labels._replace(tags=tags)

    def _tags(
        self, version: SourceVersion, headers: Mapping[str, str], is_head: bool
    ) -> tuple[tuple[str, str], ...] | None:
        count, listed = int(headers.get("x-amz-tagging-count", 0)), version.listed_labels
        if listed and len(listed.tags) == count:
            return listed.tags
        if count:
            return self._fetch_label(version, "tagging", parse_tags, exists=True)
        # MinIO always sends the count. Other stores send it only for a GET, and only with the permission.
        if listed or headers.get("server", "").startswith("MinIO"):
            return ()
        if self.shows_tags(version) and not (is_head and self._supports_tags):
            return ()
        return self._fetch_label(version, "tagging", parse_tags)

    def shows_tags(self, version: SourceVersion) -> bool:
        """Return False if the credentials may not read tags. Only the bucket's first version is tried."""
        if self._may_read_tags is None:
            try:
                self._may_read_tags = self._fetch_label(version, "tagging", parse_tags) is not None
            except StoreError as error:
                if not _is_absent(error):
                    raise
                self._supports_tags, self._may_read_tags = False, True
        return self._may_read_tags

    def _lock_of(self, version: SourceVersion, headers: dict[str, str]) -> Labels:
        """Ask for the parts of a lock that `headers` lack, so that a missing permission is noticed."""
        is_partial = False
        for name, subresource in ((LOCK_MODE, "retention"), (LEGAL_HOLD, "legal-hold")):
            if name not in headers and self._may_have_locks():
                try:
                    found = self._fetch_label(version, subresource, parse_lock)
                except StoreError as error:
                    if not _is_absent(error):
                        raise
                else:
                    headers, is_partial = headers | (found or {}), is_partial or found is None
        return labels_in(headers, ())._replace(is_partial=is_partial)

    def _fetch_label(
        self, version: SourceVersion, subresource: str, parse: Callable[[bytes], _Result], *,
        exists: bool = False,
    ) -> _Result | None:  # fmt: skip
        """Return a version's tags or a part of its lock, or None if the source does not show that."""
        if self._refusals[subresource] >= _REFUSALS_MAX and not exists:
            return None
        operation = f"get_object_{subresource.replace('-', '_')}"
        request = self._content_request(version)
        request = request._replace(operation=operation, query={subresource: "", **request.query})
        try:
            label = self._reader.fetch(f"read its {subresource}", request, parse)
        except StoreError as error:
            status, _ = refusal_behind(error)
            # A store that ignores an unknown parameter sends the object's content, which cannot be parsed.
            is_ignored = not (status or isinstance(error, StoreUnavailable))
            if not (is_ignored or status == HTTPStatus.UNAUTHORIZED or isinstance(error, StoreDenied)):
                raise
            self.hidden.add(subresource)
            self._refusals[subresource] += 1
            return None
        self._refusals[subresource] = 0
        return label


def _is_absent(error: StoreError) -> bool:
    """Return True if a request for tags or a lock failed because the object or its store has none."""
    return isinstance(error, NotSupported) or refusal_behind(error)[1] in (
        "InvalidRequest",
        "InvalidArgument",
    )
