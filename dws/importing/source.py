"""The S3 server that an import reads. Nothing here can write to it.

`Unreadable` concerns one version or setting, `StoreUnavailable` the source, and other errors one bucket.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache, partial
from http import HTTPStatus
from math import inf
from typing import Final, TypeVar

from dws.backup.stores.interface import StoreDenied, StoreError, StoreUnavailable
from dws.backup.stores.s3_access import S3Access
from dws.backup.stores.s3_client import NotSupported, RetryPolicy, refusal_behind
from dws.backup.stores.s3_reader import AMAZON_SERVER, CLOUDFLARE_SERVER, GOOGLE_SERVER, Request, S3Reader
from dws.errors import DwsError, IntegrityError, NotFound
from dws.importing.source_content import CHANGED, SourceContent, as_sent, check_unchanged
from dws.importing.source_documents import (
    LEGAL_HOLD,
    LOCK_MODE,
    NULL_VERSION,
    BucketListing,
    Details,
    Labels,
    ListingPage,
    SourceKey,
    SourceVersion,
    Unreadable,
    encryption_obstacle,
    labels_in,
    parse_buckets,
    parse_key_counts,
    parse_lock,
    parse_page,
    parse_tags,
    uses_kms,
)
from dws.importing.source_listing import Api, SourceListing, from_generations
from dws.web.base.content.conditional import parse_http_date

_Result = TypeVar("_Result")

_RETRIES: Final = RetryPolicy(first_delay_s=0.1, timeout_s=20.0, retry_for_s=15.0, throttled_for_s=60.0)
_PROBE_ATTEMPTS: Final = 3
_DELETED: Final = "it was deleted from the source during the import"
#: HTTP dates have whole seconds, and a gateway's clock may differ a little from that of its storage.
_CLOCK_SLACK_S: Final = 3.0
#: SeaweedFS answers for a directory as if it were an object, with one of these ETags.
_DIRECTORY_ETAGS: Final = ('""', '"d41d8cd98f00b204e9800998ecf8427e-0"')
#: The source counts as down once this many versions in a row have used up their retries.
_FAILURES_MAX: Final = 32
#: A survey that only takes a sample checks this many versions of a bucket, and all after an unreadable one.
_SAMPLE_VERSIONS: Final = 100

#: After about this many refusals in a row, a subresource is requested only if headers show that it exists.
_REFUSALS_MAX: Final = 32


class Source:
    """An S3 server.

    Args:
        decrypt: Also read the objects that the server has encrypted at their owner's request.
        prefix: Read only the keys that start with this text, which is empty or ends with a slash.
        samples: Let `SourceBucket.check_readable` skip most versions.
    """

    def __init__(
        self, access: S3Access, retries: RetryPolicy | None = None, *, decrypt: bool = False,
        prefix: str = "", samples: bool = False,
    ) -> None:  # fmt: skip
        self._reader = S3Reader(access, retries or _RETRIES)
        self._new_bucket = partial(
            SourceBucket, self._reader, decrypt=decrypt, prefix=prefix, samples=samples
        )
        self._buckets: dict[str, SourceBucket] = {}

    @property
    def downloaded_bytes(self) -> int:
        """The content of all closed downloads, without listings and headers."""
        return sum(bucket.downloaded_bytes for bucket in self._buckets.values())

    def listing(self) -> BucketListing:
        return _list_buckets(self._reader)

    def bucket(self, name: str) -> "SourceBucket":
        return self._buckets.setdefault(name, self._new_bucket(name))

    def close(self) -> None:
        self._reader.close()


class SourceBucket:
    """A bucket of the source. It is thread-safe.

    Attributes:
        hidden_labels: The subresources of objects, such as `tagging`, that the source has refused to show.
        has_version_ids: True once a version with an id has been listed.
        has_locks: True once a locked version has been seen.
        is_sampled: True once `check_readable` has skipped a version.
    """

    def __init__(
        self, reader: S3Reader, name: str, *, decrypt: bool, prefix: str = "", samples: bool = False
    ) -> None:
        self.name, self.prefix = name, prefix
        self._labels = LabelReader(reader, self._content_request, cache(self._may_have_locks))
        self.hidden_labels = self._labels.hidden
        self.has_version_ids = self.has_locks = self.is_sampled = False
        self._checks_left = _SAMPLE_VERSIONS if samples else inf
        self.downloaded_bytes = 0
        self._reader = reader
        self._decrypt = decrypt
        self._lock = threading.Lock()
        self._failures_in_a_row = 0
        self._may_read_by_id: bool | None = None
        self._listed_keys = 0
        self._opened_at = time.time()
        self._is_versioned = cache(self._may_have_versions)
        self.listing = SourceListing(name, self._page, self._is_versioned, prefix)

    @property
    def always_encrypts(self) -> bool:
        """True if the provider reports a default encryption for every bucket."""
        return self._reader.server in (AMAZON_SERVER, CLOUDFLARE_SERVER)

    @property
    def hides_versions(self) -> bool:
        """True if the latest listing had only the current objects, and the bucket may have more."""
        return self.listing.api is not Api.VERSIONS and self._is_versioned()

    def check_access(self, policy: RetryPolicy | None = None) -> None:
        """Raise an error if the bucket is missing, the source is down, or the credentials cannot list."""
        first = Request("list_objects_v2", self.name, query={"max-keys": "1", "prefix": self.prefix})
        try:
            self._fetch("list", first._replace(query={**first.query, "list-type": "2"}), bytes, policy)
        except (StoreDenied, StoreUnavailable):
            raise
        except StoreError:
            self._fetch("list", first, bytes, policy)  # The store may have only the older ListObjects.

    def identity(self) -> str:
        """Return a text that differs for another server, and for a bucket that was created anew."""
        try:
            created_at = _list_buckets(self._reader).created_at.get(self.name)
        except StoreUnavailable:
            raise
        except (StoreError, IntegrityError):
            created_at = None
        return f"{self._reader.store_name} {created_at:.3f}" if created_at else self._reader.store_name

    def setting(self, subresource: str) -> bytes | None:
        """Return a document such as `lifecycle`, or None if there is no such setting. Raises Unreadable."""
        request = Request("get_bucket_setting", self.name, query={subresource: ""})
        try:
            body = self._fetch(f"read the {subresource} setting of", request, bytes)
        except (StoreError, IntegrityError) as error:
            status, code = refusal_behind(error)
            if isinstance(error, NotSupported) or (status == HTTPStatus.NOT_FOUND and code):
                return None
            if not status:
                raise
            # Garage's answer for an absent setting is a bare 404, like that of a proxy without a backend.
            self.check_access()
            if status == HTTPStatus.NOT_FOUND:
                return None
            raise Unreadable(f"the source answers this access key with {code or status}") from error
        # A store that ignores an unknown parameter answers with a listing.
        return body if body and b"<ListBucketResult" not in body[:200] else None

    def keys(self) -> Iterator[SourceKey]:
        """Yield the keys in the order of their UTF-8 bytes, which is also the order of Python's strings."""
        count = 0
        self._is_versioned.cache_clear()
        for key in self.listing.keys():  # noqa: SIM118
            count += 1
            self.has_version_ids |= any(it.version_id != NULL_VERSION for it in key.versions)
            is_google = self._reader.server == GOOGLE_SERVER
            yield key._replace(versions=from_generations(key.versions)) if is_google else key
        self._listed_keys = count

    def hides(self, key: str, version_id: str = "") -> bool:
        """Return True if an object or a version that the listing lacks still exists. Raises Unreadable."""
        query = {"versionId": version_id} if version_id else {}
        try:
            headers = self._head(Request("get_object", self.name, key, query))
        except StoreDenied:
            # Amazon also refuses a missing key, if the credentials may list only some prefixes.
            return any(
                it.version_id == version_id if version_id else it.is_latest and not it.is_delete_marker
                for it in self.listing.versions_of(key)
            )
        except (StoreError, IntegrityError) as error:
            if refusal_behind(error)[0] != HTTPStatus.NOT_FOUND:
                raise self._explain(error) from error
            return False
        is_folder = headers.get("content-type") == "httpd/unix-directory" and not key.endswith("/")
        return not (is_folder or headers.get("etag") in _DIRECTORY_ETAGS)

    def hides_any(self, key: str, listed: Sequence[SourceVersion], version_ids: Collection[str]) -> bool:
        """Return True unless requests for this key confirm that versions are gone. Raises Unreadable.

        `listed` is what the bucket's listing has of the key. An unknown version id is "".
        """
        if not listed and self.hides(key):
            return True
        if not self._is_versioned():
            return False
        listed_ids = {it.version_id for it in listed}
        unlisted_ids = set(version_ids) - listed_ids
        if self.listing.api is not Api.VERSIONS:
            return bool(unlisted_ids - {NULL_VERSION})
        if "" in unlisted_ids and {it.version_id for it in self.listing.versions_of(key)} - listed_ids:
            return True
        return any(self.hides(key, it) for it in unlisted_ids if it)

    def hidden_keys(self, warn: Callable[[str], None]) -> str:
        """Return a message if MinIO has counted more keys than the latest complete listing had, or "".

        No listing shows `a/b` while an object `a` exists, not even one of `a/`. On a single drive, MinIO's
        scanner counts such keys. Its count can be old, so a difference is no proof of an omission.
        """
        if self.prefix or not self.listing.is_minio:  # MinIO counts only whole buckets.
            return ""
        request = Request("get_account_info", "minio", "admin/v3/accountinfo")
        once = self._reader.policy._replace(attempts=1)
        try:
            counted = self._fetch("count the keys of", request, parse_key_counts, once).get(self.name, 0)
        except DwsError as error:
            warn(f"keys that MinIO does not list may be missing: {error}")
            return ""
        if counted <= self._listed_keys:
            return ""
        return (
            f"MinIO last counted {counted:,} keys, but lists {self._listed_keys:,}. If keys were deleted"
            " recently, import again later. Otherwise the others are not imported: MinIO hides a key such as"
            " a/b while an object a exists. In MinIO's data directory, look for an xl.meta below the"
            " folder of another xl.meta, and copy those keys by name with `aws s3 cp`"
        )

    def open(self, version: SourceVersion) -> SourceContent:
        """Start to download exactly this version. The result is a context manager."""
        return SourceContent(
            self._reader,
            self._content_request(version),
            version,
            describe=partial(self._details_in, version, is_head=False, recheck=True),
            explain=self._explain,
            on_close=self._count_download,
        )

    def details(self, version: SourceVersion, *, recheck: bool = True) -> Details:
        """Ask the source for a version's headers, tags and lock. See `_details_in` for `recheck`."""
        details = self._details_in(version, self._headers_of(version), is_head=True, recheck=recheck)
        self._count_download(0, True)
        return details

    def check_readable(self, version: SourceVersion) -> Details | None:
        """Raise the error that a download of this version would raise, but download at most one byte.

        Return the version's details if the source was asked for them.
        """
        if version.listed_labels is not None:
            self._note_lock(self.labels(version))
            return None
        with self._lock:
            self._checks_left -= 1
            if self._checks_left < 0 and not version.may_be_archived:
                self.is_sampled = True
                return None
        try:
            headers = self._headers_of(version)
            # HEAD also succeeds for an archived object, and without the permission to use the key of a KMS.
            is_tiered = headers.get("x-amz-storage-class") == "INTELLIGENT_TIERING"
            is_cold = "x-amz-archive-status" in headers if is_tiered else version.may_be_archived
            if is_cold or uses_kms(headers):
                self._try_download(version)
            details = self._describe(version, headers, is_head=False)
        except Unreadable:
            with self._lock:
                self._checks_left = inf
            raise
        self._count_download(0, True)
        return details

    def labels(self, version: SourceVersion) -> Labels:
        """Return a version's tags and lock, from the listing if possible.

        A policy can hide the tags of only some keys from the listing. So ask `details` before removing tags.
        """
        listed = version.listed_labels
        try:
            if listed and (listed.tags or self._labels.shows_tags(version)):
                return listed
        except (StoreError, IntegrityError) as error:
            raise self._explain(error) from error
        return self.details(version, recheck=False).labels

    def _fetch(
        self,
        verb: str,
        request: Request,
        parse: Callable[[bytes], _Result],
        policy: RetryPolicy | None = None,
    ) -> _Result:
        try:
            return self._reader.fetch(f"{verb} s3://{self.name}", request, parse, policy)
        except StoreError as error:
            if refusal_behind(error)[1] != "NoSuchBucket":
                raise
            where = f"s3://{self.name} does not exist at {self._reader.store_name}"
            text = f"the bucket {where}; check its name and AWS_ENDPOINT_URL"
            raise NotFound(text, address=self._reader.store_name) from error

    def _may_have_versions(self) -> bool:
        try:
            document = self.setting("versioning") or b""
        except Unreadable:
            return True
        return b">Enabled<" in document or b">Suspended<" in document

    def _page(self, api: Api, query: Mapping[str, str]) -> ListingPage:
        has_versions, headers = api is Api.VERSIONS, {}
        if has_versions:
            query = {**query, "versions": ""}
            # Without this header, Google's answer is no list of versions, so a plain listing is used instead.
            if self._reader.server == GOOGLE_SERVER and self._is_versioned():
                headers = {"x-amz-interop-list-objects-format": "enabled"}
        elif api is Api.OBJECTS_V2 and "marker" not in query:
            query = {**query, "list-type": "2"}
        operation = "list_object_versions" if has_versions else "list_objects_v2"
        parse = partial(parse_page, has_versions=has_versions, decrypt=self._decrypt)
        # A store may refuse either option, and MinIO writes invalid XML for some header names.
        options = {"encoding-type": "url"} | ({"metadata": "true"} if has_versions else {})
        while True:
            request = Request(operation, self.name, "", {**query, **options}, headers)
            try:
                return self._fetch("list", request, parse)
            except StoreError as error:
                if isinstance(error, StoreUnavailable) or not options:
                    raise
                options.popitem()

    def _content_request(self, version: SourceVersion) -> Request:
        if version.obstacle:
            raise Unreadable(version.obstacle)
        # The response is checked instead of If-Match, which SeaweedFS applies to the wrong version.
        return Request("get_object", self.name, version.key, self._selector(version))

    def _selector(self, version: SourceVersion) -> dict[str, str]:
        """Return the parameters that select a version.

        A store without versions may refuse even the null ID, and Amazon needs a permission for any ID.
        """
        by_id = {"versionId": version.version_id}
        if version.is_latest and version.version_id == NULL_VERSION:
            return {}
        if not version.is_latest or version.listed_labels is not None:
            return by_id
        if self._may_read_by_id is None:
            try:
                self._head(Request("get_object", self.name, version.key, by_id))
            except StoreDenied:
                self._may_read_by_id = False
            except StoreError:
                return by_id  # The caller's own request will fail too, with a better explanation.
            else:
                self._may_read_by_id = True
        return by_id if self._may_read_by_id else {}

    def _head(self, request: Request, *, is_head: bool = True) -> dict[str, str]:
        send = partial(self._reader.send, request._replace(is_head=is_head))
        connection = self._reader.retry("read it", request.operation, send)
        headers = connection.headers
        self._reader.release(connection)
        return headers

    def _headers_of(self, version: SourceVersion) -> dict[str, str]:
        try:
            return self._head(self._content_request(version))
        except StoreError as error:
            if refusal_behind(error)[0] in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN):
                self._try_download(version)  # Only the response to a GET says why.
            raise self._explain(error) from error

    def _try_download(self, version: SourceVersion) -> None:
        first_byte = {"range": "bytes=0-0"} if version.size_bytes else {}
        try:
            self._head(self._content_request(version)._replace(headers=first_byte), is_head=False)
        except (StoreError, IntegrityError) as error:
            raise self._explain(error) from error

    def _details_in(
        self, version: SourceVersion, headers: dict[str, str], *, is_head: bool, recheck: bool
    ) -> Details:
        """Describe the version in a response. Raise Unreadable if it is not the listed one.

        A null version can be replaced between two requests, even with the same content. With `recheck`,
        tags and locks from a second request count only if the object is still the same afterwards.
        """
        is_replaceable = version.version_id == NULL_VERSION or not self._selector(version)
        modified, now = (parse_http_date(headers.get(it)) for it in ("last-modified", "date"))
        if modified and now:
            later_s = modified.timestamp() - version.modified
            is_recent = (now - modified).total_seconds() <= time.time() - self._opened_at + _CLOCK_SLACK_S
            # Some stores list another ETag than they send. SeaweedFS lists that of a multipart upload.
            has_other_form = "-" in version.etag and "-" not in headers.get("etag", "")
            if abs(later_s) < 1 and (has_other_form or not is_recent):
                version = as_sent(version, headers)
            if is_recent and is_replaceable:
                if later_s >= 1:
                    raise Unreadable(CHANGED)
                version = version._replace(listed_labels=None)
        check_unchanged(version, headers)
        details = self._describe(version, headers, is_head=is_head)
        is_labelled = details.labels.tags or details.labels.is_locked
        has_labels = is_head or is_labelled or headers.get("x-amz-tagging-count", "0") != "0"
        may_be_mixed = recheck and is_replaceable and has_labels and details.labels != version.listed_labels
        if may_be_mixed and _fingerprint(self._headers_of(version)) != _fingerprint(headers):
            raise Unreadable(CHANGED)
        return details

    def _describe(self, version: SourceVersion, headers: dict[str, str], *, is_head: bool) -> Details:
        if obstacle := encryption_obstacle(headers, self._decrypt):
            raise Unreadable(obstacle)
        if "x-amz-missing-meta" in headers:
            raise Unreadable("it has metadata that the source cannot send as HTTP headers")
        try:
            labels = self._labels.read(version, headers, is_head=is_head)
        except (StoreError, IntegrityError) as error:
            raise self._explain(error) from error
        except ValueError as error:
            raise Unreadable(f"the source sent an invalid lock or number of tags: {error}") from error
        self._note_lock(labels)
        if "x-goog-generation" in headers:
            headers = {name.replace("x-goog-meta-", "x-amz-meta-", 1): it for name, it in headers.items()}
        return Details(headers, labels)

    def _note_lock(self, labels: Labels) -> None:
        if labels.is_locked:
            self.has_locks = True

    def _may_have_locks(self) -> bool:
        try:
            return b">Enabled<" in (self.setting("object-lock") or b"")
        except Unreadable:
            return self._may_have_versions()

    def _count_download(self, size_bytes: int, is_complete: bool) -> None:
        with self._lock:
            self.downloaded_bytes += size_bytes
            if is_complete:
                self._failures_in_a_row = 0

    def _explain(self, error: DwsError) -> DwsError:
        """Return Unreadable if a failed request concerns only its version, and otherwise StoreUnavailable."""
        status, code = refusal_behind(error)
        if isinstance(error, IntegrityError):
            return Unreadable(_DELETED)
        if code in ("AccessDenied", "InvalidObjectState"):
            return Unreadable(str(error))
        with self._lock:
            self._failures_in_a_row += isinstance(error, StoreUnavailable)
            if self._failures_in_a_row >= _FAILURES_MAX:
                return StoreUnavailable(
                    f"{_FAILURES_MAX} objects of s3://{self.name} failed in a row; the last: {error}"
                )
        # A listing fails too if the source is down, or if the credentials have expired.
        try:
            self.check_access(self._reader.policy._replace(attempts=_PROBE_ATTEMPTS))
        except StoreError as outage:
            return StoreUnavailable(str(outage))
        return Unreadable(_DELETED if status == HTTPStatus.NOT_FOUND else str(error))


def _list_buckets(reader: S3Reader) -> BucketListing:
    return reader.fetch("list the buckets", Request("list_buckets"), parse_buckets)


def _fingerprint(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that tell two uploads apart, and that are the same for GET and HEAD."""
    names = ("etag", "last-modified", "x-amz-meta-", "cache-control", "content-disposition")
    return {name: value for name, value in headers.items() if name.startswith(names)}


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
