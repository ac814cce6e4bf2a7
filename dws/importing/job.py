"""One run of `dws import`: a survey that changes nothing, and then the copy of each bucket."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from msgspec import Struct

from dws.backup.base.interface import Reporter
from dws.backup.stores.interface import StoreDenied, StoreError, StoreUnavailable
from dws.errors import ConfigError, DwsError, NotAllowed, Refused, Unreachable
from dws.importing.buckets import BucketImport
from dws.importing.key_writer import Changes
from dws.importing.objects import Comparison, ObjectImport, Survey
from dws.importing.omissions import Omission, OnOmission
from dws.importing.source import Source
from dws.importing.source_documents import BucketListing
from dws.protocol.capacity import Capacity
from dws.protocol.names import S3_BUCKETS
from dws.sdk.client import Client
from dws.sdk.config_calls import bucket_infos
from dws.tenancy.records import Bucket
from dws.web.s3.wire.xml import OWNER_ID

#: The errors that every further bucket would get too.
_FATAL: Final = (StoreUnavailable, Unreachable, NotAllowed)


class BucketReport(Struct):
    """What is known about one bucket so far. After an `error`, its remaining steps are skipped."""

    name: str
    settings: Bucket | None = None
    survey: Survey | None = None
    changes: Changes | None = None
    comparison: Comparison | None = None
    error: str = ""


def source_buckets(client: Client, source: Source, bucket: str) -> list[str]:
    """Return the names to import, which are all if `bucket` is "". Raise ConfigError for this cluster's."""
    try:
        listing = source.listing()
    except StoreError as error:
        if isinstance(error, StoreDenied) and not bucket:
            raise StoreDenied(f"{error}; or name one bucket, as in s3://BUCKET") from error
        if isinstance(error, StoreUnavailable) or not bucket:
            raise
        listing = BucketListing("", {})  # dws lets every key list its buckets, so this is another server
    if listing.owner_id == OWNER_ID and _has_same_buckets(client, listing):
        raise ConfigError(
            "the source is this cluster itself; set AWS_ENDPOINT_URL and the credentials to those of the"
            " server that you are leaving"
        )
    if bucket and bucket not in listing.created_at:
        try:
            source.bucket(bucket).check_access()
        except StoreDenied as error:
            raise StoreDenied(f"{error}; for a key to one folder, use s3://{bucket}/FOLDER") from error
    return [bucket] if bucket else sorted(listing.created_at)


def _has_same_buckets(client: Client, listing: BucketListing) -> bool:
    """Return True if each listed bucket was created here at the same time.

    Neither an address nor a key identifies a cluster, and a test by writing could change the source.
    """
    created_at = {it.name: it.settings.created_at if it.settings else 0.0 for it in client.buckets()}
    created_at |= {it.name.removeprefix(S3_BUCKETS): it.modified for it in client.list(S3_BUCKETS)}
    return all(int(created_at.get(name, -1)) == int(at) for name, at in listing.created_at.items())


class ImportJob:
    """Imports buckets one after another. The failure of one is an omission, and the others continue."""

    def __init__(
        self, client: Client, source: Source, names: Sequence[str], on_omission: OnOmission, *,
        has_keys: bool, allow_public: bool,
    ) -> None:  # fmt: skip
        self._client, self._on_omission = client, on_omission
        self._source = source
        self.reports = [BucketReport(it) for it in names]
        self._objects = {it: ObjectImport(client, source.bucket(it), on_omission) for it in names}
        self._settings = {
            it: BucketImport(
                client, source.bucket(it), on_omission, has_keys=has_keys, allow_public=allow_public,
                is_mirrored=self._objects[it].is_mirrored,
            )
            for it in names
        }  # fmt: skip
        status = client.status()
        self.capacity = Capacity.of(status.servers, status.copies)
        self.needed_bytes = 0
        """The size of what will be copied, without the buckets that are skipped."""

    @property
    def accepted(self) -> list[str]:
        """The names of the buckets that have had no error."""
        return [it.name for it in self.reports if not it.error]

    def survey(self, reporter: Reporter) -> None:
        for report in self.reports:
            reporter.begin(f"survey {report.name}")
            with self._noting_failure(report):
                settings = self._settings[report.name]
                settings.check()
                report.survey = self._objects[report.name].survey(settings.applied_rules)
                if (prefix := self._source.bucket(report.name).prefix) and not report.survey.versions:
                    raise Refused(f"the source has no key that starts with {prefix}; check the folder's name")
                report.settings = settings.survey()
                self._reserve(report.name, report.survey.to_copy_bytes)
            if report is not self.reports[0]:  # The listing would be outdated by this bucket's turn.
                self._objects[report.name].forget_listing()

    def run(self, reporter: Reporter, arguments: Sequence[str]) -> None:
        """Copy the surveyed buckets. `arguments` are those of the command that continues this run."""
        # What the source has closed must not wait for other buckets, or stay open in a skipped one.
        for report in self.reports:
            with self._noting_failure(report):
                self._settings[report.name].restrict()
        for report in self.reports:
            if report.survey and not report.error:
                with self._noting_failure(report):
                    self._copy(report, report.survey, reporter, arguments)

    def _copy(
        self, report: BucketReport, survey: Survey, reporter: Reporter, arguments: Sequence[str]
    ) -> None:
        settings, objects = self._settings[report.name], self._objects[report.name]
        reporter.begin(f"import {report.name}", survey.to_copy, survey.to_copy_bytes, unit="version")
        settings.prepare()
        report.changes = objects.copy(arguments, on_progress=reporter.advance, warn=reporter.warn)
        reporter.begin(f"compare {report.name}")
        report.comparison = objects.compare()
        # After a deletion in the source, MinIO's count is known to be too high for a while.
        if not report.changes.removed and (
            text := self._source.bucket(report.name).hidden_keys(reporter.warn)
        ):
            self._on_omission(Omission(f"s3://{report.name}", text))
        report.settings = settings.finish(has_same_objects=not report.comparison.different)

    def _reserve(self, name: str, size_bytes: int) -> None:
        """Count a bucket's new bytes. Raise Refused if they do not fit."""
        if not size_bytes:
            return
        [info] = self._client.internal.run(bucket_infos, [name], self._client.internal.config())
        if 0 < info.quota_bytes < info.size_bytes + size_bytes:
            raise Refused(
                f"it needs {info.size_bytes + size_bytes:,} bytes, but its quota is {info.quota_bytes:,};"
                f" raise that with `dws bucket {'set' if info.settings else 'create'} {name} --quota SIZE`"
            )
        taken_bytes = self.needed_bytes + self.capacity.left_to_others_bytes(info.kept_bytes)
        if size_bytes > (left_bytes := max(0, self.capacity.free_bytes - taken_bytes)):
            raise Refused(
                f"it needs {size_bytes:,} more bytes, but only {left_bytes:,} fit in the cluster; add a"
                " host or disk space"
            )
        self.needed_bytes += size_bytes

    @contextmanager
    def _noting_failure(self, report: BucketReport) -> Iterator[None]:
        try:
            yield
        except _FATAL:
            raise
        except DwsError as error:
            report.error, report.settings = str(error), None
            self._on_omission(Omission(f"s3://{report.name}", f"cannot import this bucket: {error}"))
