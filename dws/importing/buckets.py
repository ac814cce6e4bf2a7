"""Creates a bucket for an import, and stores its settings before and after the objects are copied."""

import time
from collections.abc import Callable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from dws.config.bucket_review import check_new_block
from dws.errors import BadRequest, IntegrityError, NotFound, Refused
from dws.importing import source_settings as merge
from dws.importing.key_plan import AppliedRule, with_rules
from dws.importing.ledger import is_imported
from dws.importing.omissions import Omission, OnOmission
from dws.importing.source import SourceBucket
from dws.importing.source_settings import Part, read_settings
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import ANY, Record, Versions, View
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.client import Client, calls_of
from dws.sdk.paging import versions_of
from dws.tenancy.audit import AuditEntry
from dws.tenancy.bucket_history import HistoryChange, changed
from dws.tenancy.records import ENABLED, SUSPENDED, Bucket, LockLimits, LockSettings, check_bucket_size
from dws.tenancy.records.buckets import BLOCK_POLICY, RESTRICT
from dws.tenancy.records.opaque import IMPORT_KIND
from dws.tenancy.validation import NEW_BUCKET_RULE, is_dns_bucket

#: The page of each imported bucket has a `_LastImport` as its content.
_IMPORTS: Final = IMPORT_KIND.prefix


class _LastImport(msgspec.Struct, frozen=True):
    """The settings that imports have given a bucket, and the Unix time of the first import.

    Attributes:
        is_switching: True while a copy may enable the versioning of a suspended bucket for a moment.
    """

    settings: Bucket
    began_at: float
    is_switching: bool = False
    applied_rules: tuple[AppliedRule, ...] = ()


class BucketImport:
    """The settings of one bucket. Each step reads both sides again, because a copy can take hours."""

    def __init__(
        self, client: Client, source: SourceBucket, on_omission: OnOmission, *, has_keys: bool,
        allow_public: bool, is_mirrored: Callable[[Record], bool],
    ) -> None:  # fmt: skip
        self._client, self._source, self._name = client, source, source.name
        self._on_omission, self._is_mirrored = on_omission, is_mirrored
        self._has_keys, self._allow_public = has_keys, allow_public

    def check(self) -> None:
        """Raise Refused if the objects cannot go into the bucket."""
        self._checked = self._read_both()
        if obstacle := self._obstacle(self._checked):
            raise Refused(obstacle)

    @property
    def applied_rules(self) -> tuple[AppliedRule, ...]:
        return self._last.applied_rules

    def survey(self) -> Bucket:
        """Return the settings that the bucket will have. Call `check` and survey the objects first."""
        return self._merged(self._final(self._with_implied(self._checked), has_same_objects=True))

    def restrict(self) -> None:
        """Withdraw the access and the rules that the source has withdrawn since the last run."""
        self._load()
        if self._is_known:
            self._store_all(merge.restricted(self._read_both(), self._last.settings))

    def prepare(self) -> None:
        """Make the bucket ready for the source's objects. Raise Refused if they cannot go there."""
        wanted = self._read_both()
        if obstacle := self._obstacle(wanted):
            raise Refused(obstacle)
        if not self._exists:
            self._client.create_bucket(self._name)
            self._load()
        if not self._is_known:
            self._note(is_switching=False)
        interim = merge.restricted(wanted, self._last.settings)
        lock = interim.object_lock or (wanted.object_lock and LockSettings())
        self._store_all(replace(interim, versioning=wanted.versioning, object_lock=lock))
        if self._current.versioning == self._last.settings.versioning == SUSPENDED:
            self._note(is_switching=True)

    def finish(self, *, has_same_objects: bool) -> Bucket:
        """Store the remaining settings, and return all settings of the bucket."""
        final = self._final(self._read_both(), has_same_objects=has_same_objects)
        for part in self._changes(final):
            try:
                self._store(part, final)
            except (BadRequest, Refused) as error:
                self._omit(f"cannot import its {part.value}: {error}")
        if self._last.is_switching:
            self._note(is_switching=False)
        return self._current

    def _omit(self, reason: str) -> None:
        self._on_omission(Omission(f"s3://{self._name}", reason))

    def _read_both(self) -> Bucket:
        """Load the state in dws, and return the source's settings."""
        self._load()
        return self._with_implied(read_settings(self._last.settings, self._chosen_setting, self._omit))

    def _chosen_setting(self, subresource: str) -> bytes | None:
        """Return a setting of the source, unless the provider forces it on every bucket."""
        document = self._source.setting(subresource)
        is_forced = subresource == "encryption" and self._source.always_encrypts
        return None if is_forced and b">AES256<" in (document or b"") else document

    def _with_implied(self, wanted: Bucket) -> Bucket:
        """Add the settings that the source's objects need, in case the source does not show them."""
        if self._source.has_locks and wanted.object_lock is None:
            return replace(wanted, versioning=ENABLED, object_lock=LockSettings())
        if self._source.has_version_ids and not wanted.versioning:
            return replace(wanted, versioning=ENABLED)
        return wanted

    def _load(self) -> None:
        name = self._name
        self._stored, self._version = self._client.internal.bucket_settings(name)
        self._current = self._stored.get(name, Bucket(name))
        self._exists = name in self._stored and not self._current.removed_at
        self._is_new = not (self._exists or self._client.internal.is_folder(name))
        if self._is_new:
            self._current = self._current.with_visibility(False)
        last = self._last_import() if self._exists else None
        self._is_known = last is not None
        lock = self._current.object_lock and LockSettings()
        blank = Bucket(name, public=False, created_at=self._current.created_at, object_lock=lock)
        self._last = last or _LastImport(blank, time.time())

    def _last_import(self) -> _LastImport | None:
        page = _IMPORTS + self._name
        try:
            last = msgspec.json.decode(self._client.get(page), type=_LastImport)
        except NotFound:
            return None
        except msgspec.DecodeError as error:
            raise IntegrityError(f"cannot read {page}: {error}") from error
        if last.is_switching:
            last = replace(last, settings=Part.VERSIONING.copied(self._current, last.settings))
        # The record may be that of a removed bucket of this name.
        return last if last.settings.created_at == self._current.created_at else None

    def _obstacle(self, wanted: Bucket) -> str:
        if self._is_new and not is_dns_bucket(self._name):
            return f"the name of a new bucket must have {NEW_BUCKET_RULE}"
        if wanted.versioning == ENABLED and self._merged(wanted).versioning != ENABLED:
            return "its versioning was suspended in dws, so versions would be lost; enable versioning again"
        if self._allow_public:
            return ""
        config = self._client.internal.config()
        interim = self._merged(merge.restricted(wanted, self._last.settings))
        exposure = merge.exposure(config, interim, wanted, has_keys=self._has_keys)
        return exposure and f"{exposure}, or pass --allow-public"

    def _changes(self, wanted: Bucket) -> list[Part]:
        return [it for it in Part if it.of(self._current) == it.of(self._last.settings) != it.of(wanted)]

    def _merged(self, wanted: Bucket) -> Bucket:
        bucket = self._current
        for part in self._changes(wanted):
            bucket = part.copied(wanted, bucket)
        return bucket

    def _final(self, wanted: Bucket, *, has_same_objects: bool) -> Bucket:
        """Return the source's settings without what would publish or delete more here than there."""
        changes = self._changes(wanted)
        self._name_hidden_parts()
        for part in Part:
            if len({part.of(it) for it in (wanted, self._current, self._last.settings)}) == 3:
                self._omit(f"the bucket keeps the {part.value} that it was given in dws")
        if Part.PUBLIC in changes and merge.is_wider(wanted, self._current):
            if reason := self._objection_to_policy(wanted):
                self._omit(f"its policy is not applied, because {reason}")
                wanted = merge.without_new_access(wanted, self._current)
        reasons = {}
        if not has_same_objects:
            reason = "some objects differ from the source's, and may have outdated tags"
            reasons = {it: reason for it in wanted.lifecycle if it.tags and it.is_enabled}
        if hidden := self._source.hidden_labels:
            reason = "the tags or locks of some objects are unknown"
            reasons |= {
                it: reason for it in wanted.lifecycle if it.is_enabled and (it.tags or hidden != {"tagging"})
            }
        new_rules = set(wanted.lifecycle) - set(self._current.lifecycle) if Part.LIFECYCLE in changes else ()
        for record in self._own_versions() if new_rules else ():
            for rule in new_rules:
                if rule not in reasons and merge.deletes(rule, record):
                    reasons[rule] = f"it would delete {record.name}, which no import has stored"
        if self._current.lifecycle == self._last.settings.lifecycle:
            for rule, reason in reasons.items():
                self._omit(f"the lifecycle rule {rule.id} is disabled, because {reason}")
        return merge.with_disabled(wanted, reasons)

    def _name_hidden_parts(self) -> None:
        if self._source.hides_versions:
            self._omit(
                "any older versions and version ids are not imported, because the source does not list them;"
                " the access key needs s3:ListBucketVersions"
            )
        if hidden := ", ".join(sorted(self._source.hidden_labels)):
            self._omit(
                f"objects are copied without their {hidden} where this access key cannot read that, and the"
                " tags and locks of those objects are not updated"
            )

    def _objection_to_policy(self, wanted: Bucket) -> str:
        merged = self._merged(wanted)
        if merged.access_block != wanted.access_block and merged.blocks(BLOCK_POLICY, RESTRICT):
            return "the bucket was given a public access block in dws"
        # Only the log shows `--private` for a bucket that was still private, as after an interrupted run.
        for entry in self._client.audit_log(self._last.began_at):
            if (entry.action, entry.target) == ("bucket set", self._name) and entry.detail.startswith(
                "private"
            ):
                return "the bucket was made private in dws"
        if prefix := "" if self._allow_public else self._source.prefix:
            # An interrupted import of another folder may have left old versions current.
            return f"only {prefix} is imported, and a policy applies to the whole bucket; pass --allow-public"
        for record in () if self._allow_public else self._own_versions():
            if merge.publishes(wanted, self._current, record.name) and not self._is_mirrored(record):
                return f"it would publish {record.name}, which is not from the source; pass --allow-public"
        return ""

    def _own_versions(self) -> Iterator[Record]:
        """Yield the bucket's versions that no import has stored."""
        pager = versions_of(
            calls_of(self._client), Versions(f"/{self._name}/", View.LISTED, LIST_MAX_ENTRIES)
        )
        for reply in pager:
            yield from (it.record for it in reply.versions if it.record and not is_imported(it.record))

    def _store_all(self, wanted: Bucket) -> None:
        for part in self._changes(wanted):
            self._store(part, wanted)

    def _store(self, part: Part, wanted: Bucket) -> None:
        if part not in self._changes(wanted):
            return  # someone has changed it since the previous part was stored
        if change := _history_change(part, wanted, self._current):
            bucket, detail = changed(self._current, change, self._stored, time.time()), change.text
        else:
            bucket = part.copied(wanted, self._current)
            detail = str(merge.access_in(wanted)) if part is Part.PUBLIC else f"imported {part.value}"
            check_bucket_size(bucket, "the settings are too large")
        if part is Part.ACCESS_BLOCK and bucket.access_block is not None:
            check_new_block(self._client.status(), self._client.internal.config(), bucket)
        imported = part.copied(wanted, self._last.settings)
        self._write([RecordWrite.of(bucket, self._version)], imported, "bucket set", detail)

    def _note(self, *, is_switching: bool) -> None:
        self._last = replace(self._last, is_switching=is_switching)
        self._write([], self._last.settings, "bucket import", "")

    def _write(self, writes: list[RecordWrite], imported: Bucket, action: str, detail: str) -> None:
        """Store settings and the record of what was imported in one atomic batch."""
        rules = with_rules(self._last.applied_rules, imported.lifecycle, self._last.began_at, time.time())
        content = msgspec.json.encode(replace(self._last, settings=imported, applied_rules=rules))
        writes = [*writes, RecordWrite(_IMPORTS + self._name, None, {}, ANY, content)]
        self._client.internal.run(
            write_records, writes, AuditEntry(time.time(), "", action, self._name, detail)
        )
        self._load()


def _history_change(part: Part, wanted: Bucket, current: Bucket) -> HistoryChange | None:
    # At the source, any key that may lock objects may use compliance mode.
    is_undecided = (current.lock_limits or LockLimits()).allows_compliance is None
    return {
        Part.VERSIONING: HistoryChange(versioning=wanted.versioning),
        Part.OBJECT_LOCK: HistoryChange(
            object_lock=wanted.object_lock, allows_compliance=is_undecided or None
        ),
        Part.LIFECYCLE: HistoryChange(lifecycle=wanted.lifecycle),
    }.get(part)
