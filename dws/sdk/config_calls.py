"""The client methods for buckets, access keys, domains and the audit log.

Each change is one conditional write together with its audit entry. In a cluster with keys, changes need the
admin role. When a method returns, its change is in force at every gateway.
"""

import time
from collections.abc import Iterable, Sequence
from itertools import chain
from math import inf
from typing import Any, Final

from msgspec import Struct, field
from msgspec.structs import replace

from dws.access.policy import FrontEnd, Principal, has_ended
from dws.access.visibility import published_at, visibility
from dws.errors import BadName, BadRequest, ConfigError, Conflict, ErrorReason, NotConfigured, Refused
from dws.hazards import ALLOW_LOSSES, NAMED_MAX, Consent, Hazard, require_accepted
from dws.primitives.printable import shell_word
from dws.protocol.addresses import is_reserved_host
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import ANY, ClusterStatus, SpaceUse, Versions, View
from dws.protocol.names import AUDIT_PREFIX, FILES, IMPORT_LEDGERS, KEY_USE_PREFIX, S3_BUCKETS, checked_site
from dws.routing.review import rule_hazards
from dws.routing.validation import checked_domain
from dws.sdk.audited import RecordWrite, author_of, write_records
from dws.sdk.bucket_reuse import back_in_use, closing_apps, reopen_apps
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of, versions_of
from dws.sdk.password_review import covers_anything, follow_domain, with_passwords
from dws.sdk.publication import action_removal_hazards, bucket_hazards, domain_hazards
from dws.sdk.transport.hosts_behind import require_in_force
from dws.tenancy import audit, bucket_history, records, validation
from dws.tenancy.audit import AuditEntry
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.certification import check_certifiable
from dws.tenancy.config import ClusterConfig, quota_of, top_folder
from dws.tenancy.history import (
    NO_HISTORY,
    HistoryPolicy,
    can_have_history,
    default_history_s,
    folder_of,
    history_of,
)
from dws.tenancy.previews import check_preview_domain
from dws.tenancy.proxies import check_names_free, check_no_upstream, host_ids
from dws.tenancy.records import ENABLED, ROOT, AccessKey, Bucket, Domain, LifecycleRule, LockSettings, Setting
from dws.tenancy.records.access_keys import AUTHOR_PREFIX
from dws.tenancy.records.domains import AUTO, RULE_PARTS, Rule
from dws.tenancy.redirects import redirects_by_folder
from dws.tenancy.space import space_document, space_of

_QUOTA_MAX_BYTES: Final = (1 << 63) - 1


class BucketInfo(Struct, frozen=True):
    """A top-level folder with the settings that apply to it, whether they are its own or those of `/`.

    Attributes:
        public: False if its settings, or the balancer's `private` setting, close all of it.
        settings: Its own settings, or None if nobody has created or configured it as a bucket.
        size_bytes: The size that counts towards its quota, with releases, unfinished S3 uploads and history.
        pages: The number of its pages, including the stored files of releases.
        kept_bytes: The size of the replaced and removed versions that it keeps.
        published_at: The domains on which anyone can read at least a part of it, even if it is private.
        inherited_bytes: The history that a removed bucket of its name left. No other field includes it.
        redirects: The domains that redirect to it, directly or through others.
        space: The parts of `size_bytes`.
    """

    name: str
    public: bool
    quota_bytes: int
    size_bytes: int
    pages: int
    domains: list[Domain]
    settings: Bucket | None
    history: HistoryPolicy = NO_HISTORY
    kept_bytes: int = 0
    kept_versions: int = 0
    published_at: tuple[str, ...] = ()
    inherited_bytes: int = 0
    inherited_versions: int = 0
    redirects: tuple[Domain, ...] = ()
    space: SpaceUse = field(default_factory=SpaceUse)

    @property
    def document(self) -> dict[str, object]:
        """The settings in force and the usage, as JSON. A `history_s` of None means forever."""
        own = records.view_of(self.settings or Bucket(self.name))
        if self.settings is None:
            own["created_at"] = None
        return own | {
            "public": self.public, "quota_bytes": self.quota_bytes or None,
            "history_s": None if self.history.keep_s == inf else int(self.history.keep_s),
            "size_bytes": self.size_bytes, "objects": self.pages,
            "kept_versions": self.kept_versions, "kept_bytes": self.kept_bytes,
            "inherited_versions": self.inherited_versions, "inherited_bytes": self.inherited_bytes,
            "domains": [it.host for it in self.domains], "redirects": [it.host for it in self.redirects],
            "published_at": self.published_at, "space": space_document(self.space),
        }  # fmt: skip


class Credentials(Struct, frozen=True):
    """A new access key with its secret, which cannot be retrieved again."""

    key: AccessKey
    secret: str

    @property
    def token(self) -> str:
        """The bearer token for HTTP requests and deploys."""
        return records.token_of(self.key.id, self.secret)

    def __repr__(self) -> str:
        return f"Credentials(key={self.key.name!r})"


class AccessKeyInfo(Struct, frozen=True):
    """An access key and the Unix time of its last use: 0 if never, and up to ten minutes too early."""

    key: AccessKey
    last_used_at: float

    @property
    def is_valid(self) -> bool:
        return not self.key.why_invalid(time.time())

    @property
    def document(self) -> dict[str, object]:
        """The key without its secret, and its last use, as JSON."""
        return records.view_of(self.key) | {"last_used_at": self.last_used_at or None}


class ConfigCalls(ClientCalls):
    """Where a method takes `by`, that is the author in the audit log. The default is `user@host`.

    Changes raise Conflict if another client changed the same record at the same time, and Refused if a node
    is too old to support them. Invalid arguments raise BadName or BadRequest, and change nothing.
    """

    # -- buckets -------------------------------------------------------------------------------------

    async def create_bucket(
        self, name: str, *, public: bool | None = None, quota_bytes: int = 0, history_s: float | None = None,
        object_lock: LockSettings | None = None, is_site: bool | None = None, by: str = "",
        creator: str = records.BY_ADMIN, by_owner: bool = False, allow_public: bool = False,
        allow_secret: Iterable[str] = (),
    ) -> Bucket:  # fmt: skip
        """Create a bucket. A new one is private by default, and an existing folder keeps its visibility.

        By default it keeps the cluster's `default_history`, which never shortens the history of existing
        files. A new one is not a site until it has a domain. See `set_bucket`. It gets neither the keys nor
        the history of a removed bucket of its name; see `reopen_bucket`. Only the S3 gateway passes `creator`
        and `by_owner`.
        """
        name, now = validation.checked_bucket(name), time.time()
        before, version = await self.internal.bucket_settings(name)
        existing = before.get(name)
        if (existing is not None and not existing.removed_at) or name == ROOT:
            raise Refused(f"the bucket {name!r} already exists; change it with `dws bucket set`")
        bucket, is_folder = await self._new_bucket(name, existing, version, creator, by_owner=by_owner)
        protects, public = is_folder and public is False, bucket.public if public is None else public
        bucket = replace(_with_site(bucket, is_site), public=public, quota_bytes=_checked_quota(quota_bytes))
        asked = HistoryChange(history_s, object_lock=object_lock)
        if history_s is None:
            # A key must not shorten the history that an admin chose by deleting and recreating the bucket.
            may_shorten = existing is None or creator == records.BY_ADMIN
            history_s = await self._new_history_s(name, history_of(before, name).keep_s, may_shorten)
        bucket = bucket_history.changed(bucket, replace(asked, history_s=history_s), before, now)
        hazards = await bucket_hazards(self, before.get(name), bucket, opens=bool(public) or is_site is False)
        consent = Consent.of(allow_secret, allow_public=allow_public).within(f"/{name}")
        require_accepted(hazards, consent)
        detail = _bucket_text(public, quota_bytes or None, is_site, asked)
        await self._change(bucket, version, by, "bucket create", name, detail)
        if protects:
            await require_in_force(self._runner)
        return bucket

    async def _new_bucket(
        self, name: str, existing: Bucket | None, version: int, creator: str, *, by_owner: bool = False
    ) -> tuple[Bucket, bool]:
        """Return the settings with which a bucket starts, and whether its folder exists already."""
        # A key must not take over an administrator's bucket by deleting and recreating it.
        owner = records.BY_ADMIN if existing and existing.belongs_to_admin else creator
        bucket = await back_in_use(self, existing or Bucket(name), version, by_owner=by_owner)
        if existing and existing.identity != bucket.identity and creator == records.BY_ADMIN:
            bucket = replace(bucket, lock_limits=None)  # they were set for the previous customer
        if not (is_folder := await self.internal.is_folder(name)):
            if not validation.is_dns_bucket(name):
                raise BadName(f"invalid bucket name {name!r}: it must have {validation.NEW_BUCKET_RULE}")
            has_domain = any(top_folder(domain.prefix) == name for domain in await self.domains())
            bucket = replace(bucket, public=False, is_site=has_domain or None)
        return replace(bucket, created_at=time.time(), creator=owner), is_folder

    async def _new_history_s(self, name: str, folder_s: float, may_shorten: bool) -> float | None:
        """Return the default history for a new bucket, or None if it keeps its folder's, `folder_s`."""
        setting = (await self.status()).default_history
        if (default_s := default_history_s(setting)) > folder_s:
            return default_s
        if not (setting and may_shorten):
            return None
        [usage] = await self.internal.usage_of([name])
        return None if usage.pages or usage.parts_bytes or usage.kept_versions else default_s

    async def set_bucket(
        self, name: str, *, public: bool | None = None, quota_bytes: int | None = None,
        history_s: float | None = None, versioning: str | None = None,
        object_lock: LockSettings | None = None, lifecycle: Sequence[LifecycleRule] | None = None,
        is_site: bool | None = None, expected: Bucket | None = None, by: str = "",
        allows_compliance: bool | None = None, retention_max_s: int | None = None, by_owner: bool = False,
        allow_public: bool = False, allow_secret: Iterable[str] = (), allow_losses: bool = False,
    ) -> Bucket:  # fmt: skip
        """Change the given settings of a bucket or an existing folder.

        The visibility, quota and history of `/` apply to top-level files, and to each top-level folder
        without its own.

        Args:
            public: The visibility of the whole bucket. It replaces any S3 bucket policy.
            quota_bytes: The size limit. 0 removes its own quota.
            history_s: How long to keep replaced and removed versions: 0, seconds, or `math.inf`. A shorter
                period also purges the versions that are already older.
            versioning: The state of S3 versioning, "enabled" or "suspended".
            object_lock: Turns on Object Lock and versioning for good, and sets the default retention.
            lifecycle: The rules that replace all of the bucket's lifecycle rules.
            is_site: True if the bucket's stored `_headers` and `_redirects` files should take effect.
            expected: Raise Conflict unless these are still its settings. `Bucket(name)` stands for none.
            allows_compliance: True if keys other than admin keys may lock versions in compliance mode.
            retention_max_s: The longest retention for S3 clients and the write role. 0 removes the limit.
            by_owner: As for `remove_bucket`.
            allow_public: Do not raise Unsafe if this publishes hidden files, or ignores passwords in files.
            allow_secret: The secret files that may become public, by their paths within the bucket.
            allow_losses: Do not raise Unsafe if a new rule expires old files that no history keeps.
        """
        name, now = validation.checked_bucket(name), time.time()
        change = HistoryChange(
            history_s, versioning, object_lock, lifecycle, allows_compliance, retention_max_s
        )
        if public is None and quota_bytes is None and is_site is None and change == HistoryChange():
            raise BadRequest("nothing to change: give the bucket's visibility, quota or history")
        before, version = await self.internal.bucket_settings(name)
        await self._require_bucket(name, before.get(name))
        stored = before.get(name)
        if expected not in (None, stored if stored and not stored.removed_at else Bucket(name)):
            raise Conflict(f"the settings of the bucket {name!r} were changed by another client")
        # The S3 gateway, which also acts for other keys than an admin's, always passes `expected`.
        first = Bucket(name, created_at=now, creator="" if expected else records.BY_ADMIN)
        bucket = _with_site(await back_in_use(self, stored or first, version, by_owner=by_owner), is_site)
        if public is not None:
            bucket = bucket.with_visibility(public)
        if quota_bytes is not None:
            bucket = replace(bucket, quota_bytes=_checked_quota(quota_bytes))
        bucket = bucket_history.changed(bucket, change, before, now)
        hazards = await bucket_hazards(self, before.get(name), bucket, opens=bool(public) or is_site is False)
        if not allow_losses:
            hazards += await self._expiry_hazards(before, bucket, now)
        consent = Consent.of(allow_secret, allow_public=allow_public).within(f"/{name}")
        require_accepted(hazards, consent)
        detail = _bucket_text(public, quota_bytes, is_site, change)
        await self._change(bucket, version, by, "bucket set", name, detail)
        if public is False:
            await require_in_force(self._runner)
        return bucket

    async def _expiry_hazards(self, before: dict[str, Bucket], bucket: Bucket, now: float) -> list[Hazard]:
        """Return a hazard if a new rule would delete old files that no history keeps."""
        old, new = (history_of(it, bucket.name) for it in (before, before | {bucket.name: bucket}))
        old_rules, new_rules = (
            [r for r in it.lifecycle if r.expire_s and not r.has_filter] for it in (old, new)
        )
        for rule in () if new.keep_s or new.versioning == ENABLED else new_rules:
            # A script that repeats its rule must not fail on the files that have just become due.
            if any(rule.prefix.startswith(it.prefix) and it.expire_s <= rule.expire_s for it in old_rules):
                continue
            async for listing in pages_of(self, f"/{bucket.name}/{rule.prefix}", FILES):
                if due := [it.name for it in listing.records if it.modified <= now - rule.expire_s]:
                    text = "the bucket has no history, so the rule would delete old files for good, such as"
                    return [Hazard(ErrorReason.LOSS, text, due[:NAMED_MAX], "add --history 7d", ALLOW_LOSSES)]
        return []

    async def remove_bucket(self, name: str, *, by: str = "", by_owner: bool = False) -> BucketInfo:
        """Remove a bucket that has no pages, S3 versions, unfinished uploads, domains or running apps.

        The folder of a private bucket stays private, with its quota, so that a late upload is never public.
        It also keeps its history. The grants that access keys and tokens have for it end. `/` only loses its
        quota and returns to the default visibility.

        Args:
            by_owner: True if the S3 gateway acts for a credential of this very bucket. The grants then last
                until somebody else creates a bucket of this name.
        """
        info = await self.bucket(name)
        name, now = info.name, time.time()
        before, version = await self.internal.bucket_settings(name)
        if name == ROOT:
            public = False if await self.internal.cluster_public_key() else None
            root = replace(before.get(ROOT) or Bucket(ROOT), public=public, quota_bytes=0)
            await self._change(root, version, by, audit.BUCKET_REMOVAL_ACTION, name)
            return info
        bucket = before.get(name) or Bucket(name)
        removed = replace(bucket.with_visibility(False if bucket.public is False else None), removed_at=now)
        removed = bucket_history.after_removal(removed, before, now)
        changes: list[tuple[Setting, int]] = [(removed if by_owner else removed.retired(), version)]
        changes += await closing_apps(self, name)
        await self._change_all(changes, AuditEntry(time.time(), by, audit.BUCKET_REMOVAL_ACTION, name))
        await self.remove([S3_BUCKETS + name])
        async for reply in pages_of(self, f"{IMPORT_LEDGERS}{name}/"):
            if reply.records:
                await self.remove([it.name for it in reply.records])
        return info

    async def reopen_bucket(self, name: str, *, by: str = "") -> Bucket:
        """Bring back the last removed bucket of a name, with its history and the grants of its credentials.

        If a new bucket has the name, the two become one, and the credentials of each can read both. A further
        call adds all earlier buckets of the name. Raises Refused if there is no removed bucket.
        """
        name = validation.checked_bucket(name)
        stored, version = await self.internal.setting(records.bucket_page(name), Bucket)
        if stored is None or (bucket := stored.reopened()) == stored:
            raise Refused(f"there is no removed bucket {name!r} to reopen")
        await self._change(bucket, version, by, "bucket reopen", name)
        await reopen_apps(self, name, version, by)
        return bucket

    async def buckets(self) -> list[BucketInfo]:
        """Return every bucket and every other top-level folder by name, and `/` if it has settings.

        A removed bucket or an emptied folder is included for as long as it keeps versions.
        """
        settings = await self.internal.all_bucket_settings()
        names = {it.name for it in settings.values() if not it.removed_at}
        names |= {it.name.removeprefix(S3_BUCKETS) for it in await self.internal.records(S3_BUCKETS)}
        names.update(filter(validation.is_bucket, map(top_folder, await self._top_folders(settings))))
        return await bucket_infos(self, sorted(names), settings)

    async def _top_folders(self, settings: dict[str, Bucket]) -> list[str]:
        if any(history_of(settings, name).keeps_versions for name in settings):
            request = Versions("/", View.ALL, LIST_MAX_ENTRIES, delimiter="/", only_folders=True)
            return [folder async for reply in versions_of(self, request) for folder in reply.folders]
        return [folder async for reply in pages_of(self, "/", delimiter="/") for folder in reply.folders]

    async def bucket(self, name: str) -> BucketInfo:
        """Return one bucket or top-level folder. Raises NotFound."""
        name = validation.checked_bucket(name)
        settings, _ = await self.internal.bucket_settings(name)
        await self._require_bucket(name, settings.get(name))
        return (await bucket_infos(self, [name], settings))[0]

    async def history_policy(self, name: str) -> HistoryPolicy:
        """Return the history settings that apply to a page, or to a prefix that ends with a slash."""
        folder = folder_of(name)
        settings, _ = await self.internal.bucket_settings(folder if validation.is_bucket(folder) else ROOT)
        return history_of(settings, folder) if can_have_history(name) else NO_HISTORY

    async def _require_bucket(self, name: str, settings: Bucket | None) -> None:
        if (
            (settings is None or settings.removed_at)
            and name != ROOT
            and not await self.internal.is_folder(name)
        ):
            raise NotConfigured(f"no such bucket: {name}")

    # -- access keys ---------------------------------------------------------------------------------

    async def create_access_key(
        self, name: str, *, read: Sequence[str] = (), write: Sequence[str] = (), deploy: Sequence[str] = (),
        admin: bool = False, valid_s: float | None = None, imported: tuple[str, str] | None = None,
        objects: Sequence[str] = (), by: str = "", no_delete: bool = False, no_list: bool = False,
        allow_delete: Sequence[str] = (), domains: Sequence[str] = (), upstreams: Sequence[str] = (),
    ) -> Credentials:  # fmt: skip
        """Create a key for S3, HTTP and deploys. The cluster must use keys. A revoked name can be reused.

        Args:
            read: The prefixes that it may read. `objects` also allows storing and removing pages, and
                `write` also changing settings and locks. `deploy` allows deploying, releasing and rolling
                back the sites at or below its prefixes.
            admin: Allow everything that S3, HTTP and the console offer.
            valid_s: The time until it expires. By default, it does not expire.
            imported: An existing access key id and secret, to use instead of random ones.
            no_delete: Forbid removing pages and versions, except below the prefixes in `allow_delete`. Only
                a bucket's history protects against overwrites.
            no_list: Forbid listing. Neither this nor `no_delete` can be combined with `admin` or `deploy`.
            domains: The host names that it may configure with `dws apply`.
            upstreams: The servers to which the rules of those domains may send requests.
        """
        name, now = validation.checked_key_name(name), time.time()
        key = validation.with_grants(
            AccessKey(name, "", created_at=now), read=read, write=write, deploy=deploy, objects=objects,
            admin=admin, domains=domains, upstreams=upstreams, no_delete=no_delete, no_list=no_list,
            allow_delete=allow_delete,
        )  # fmt: skip
        if valid_s is not None and not 0 < valid_s < float("inf"):
            raise BadRequest(f"valid_s must be None or a positive number of seconds, got {valid_s!r}")
        key_id, secret, sealed, sealed_for = await sealed_credentials(self, imported)
        existing, version = await self.internal.setting(records.KEYS + name, AccessKey)
        if existing is not None and not existing.revoked_at:
            raise Refused(f"the access key {name!r} already exists; revoke it first, or choose another name")
        expires_at = now + valid_s if valid_s else 0.0
        key = replace(key, id=key_id, sealed_secret=sealed, sealed_for=sealed_for, expires_at=expires_at)
        key = await with_maker(self, key, by)
        await self._change(key, version, by, "access-key create", name, key.grants_text)
        return Credentials(key, secret)

    async def set_access_key(
        self, name: str, *, read: Sequence[str] = (), write: Sequence[str] = (), deploy: Sequence[str] = (),
        objects: Sequence[str] = (), admin: bool = False, domains: Sequence[str] = (),
        upstreams: Sequence[str] = (), no_delete: bool | None = None, no_list: bool | None = None,
        allow_delete: Sequence[str] = (), by: str = "",
    ) -> AccessKey:  # fmt: skip
        """Replace all grants of a key, and keep its secret. Raises NotFound. See `create_access_key`.

        The change also applies to the key's presigned URLs and share links. A limit that is None is kept.
        """
        old, version = await _existing_key(self, name)
        key = validation.with_grants(
            old, read=read, write=write, deploy=deploy, objects=objects, admin=admin, domains=domains,
            upstreams=upstreams, no_delete=no_delete, no_list=no_list, allow_delete=allow_delete,
        )  # fmt: skip
        if key != old:
            key = reissued(old, key, ClusterConfig(await self.internal.records(records.BUCKETS)), time.time())
            detail = f"{key.grants_text} (before: {old.grants_text})"
            await self._change(key, version, by, "access-key set", key.name, detail)
        await require_in_force(self._runner)
        return key

    async def revoke_access_key(self, name: str, *, by: str = "") -> AccessKey:
        """End an access key, with its token and its presigned URLs. Raises NotFound."""
        name = validation.checked_key_name(name)
        key, version = await self.internal.setting(records.KEYS + name, AccessKey)
        if key is None:
            raise NotConfigured(f"no such access key: {name}")
        if not key.revoked_at:
            key = replace(key, sealed_secret=b"", revoked_at=time.time())
            await self._change(key, version, by, "access-key revoke", name)
        await require_in_force(self._runner)
        return key

    async def access_keys(self) -> list[AccessKeyInfo]:
        """Return all access keys by name, including revoked and expired ones."""
        used = {
            it.name.removeprefix(KEY_USE_PREFIX): it.modified
            for it in await self.internal.records(KEY_USE_PREFIX)
        }
        keys = await self.internal.settings(records.KEYS, AccessKey)
        return [AccessKeyInfo(key, used.get(key.id, 0.0)) for key in keys]

    # -- domains -------------------------------------------------------------------------------------

    async def add_domain(
        self, host: str, *, to: str = "", redirect_to: str = "", previews: bool = False, by: str = "",
        allow_public: bool = False, allow_secret: Iterable[str] = (), is_reviewed: bool = False,
        aliases: Sequence[str] = (), listings: bool = False, certificate: str = "",
    ) -> Domain:  # fmt: skip
        """Publish the pages below the prefix `to` on a host name, or redirect it to the URL `redirect_to`.

        `host` may contain Unicode, or start with `*.` for any one label. Raises Refused if it is taken. The
        prefix's bucket becomes a site, unless `set_bucket` has said that it is none. With `previews`, the
        wildcard `host` instead gives each preview of every site its own host name. A domain that has only
        proxies can get a prefix too, and a name that was removed gets its passwords back. `aliases`,
        `listings` and `certificate` are as in `set_domain`.

        Raises Unsafe if the domain would publish more than a site, such as `/`, or would lose a password,
        unless `allow_public` is set. `allow_secret` names the secret files that it may publish, by their
        paths below the prefix. Only a deploy, which has reviewed the change, passes `is_reviewed`.
        """
        planned = await self._planned_domain(host, to, redirect_to, previews)
        domain, version = await self._with_settings(*planned, certificate, aliases, listings), planned[1]
        if version is not None:
            entry = AuditEntry(time.time(), by, "domain add", domain.host, domain.target)
            consent = Consent.of(allow_secret, allow_public=allow_public)
            await self._point(domain, version, entry, consent, is_reviewed)
        return domain

    async def _with_settings(
        self, planned: Domain, version: int | None, certificate: str, aliases: Sequence[str] = (),
        listings: bool = False,
    ) -> Domain:  # fmt: skip
        """Return the result of `_planned_domain` with further settings, which an existing one must have."""
        if version is None:
            check_same_certificate(planned, certificate)
        domain = replace(
            planned, aliases=(*planned.aliases, *aliases), listings=listings or planned.listings,
            certificate=certificate or planned.certificate,
        )  # fmt: skip
        if version is not None or domain != planned:
            domain = await self._checked_domain(await self.internal.config(), domain)
        if version is None and domain != planned:
            raise Refused(f"the domain {domain.host} exists with other settings; use `dws domain set`")
        return domain

    async def _checked_domain(self, config: ClusterConfig, domain: Domain) -> Domain:
        status = await self.status()
        domain = checked_domain(config, domain, host_ids(status))
        for alias in domain.aliases:
            check_unreserved(alias, status)
        check_certifiable(config, domain, status)
        return domain

    async def _point(
        self, domain: Domain, version: int, entry: AuditEntry, consent: Consent, is_reviewed: bool = False
    ) -> None:
        """Store a new or moved domain, in one write with all that it needs to keep its guards."""
        config = await self.internal.config()
        passwords, hazards = await follow_domain(self, config, domain)
        if not is_reviewed:
            after = with_passwords(config, passwords).changed(domains=config.domains | {domain.host: domain})
            hazards += rule_hazards(config, after, domain.host)
            require_accepted(hazards + await domain_hazards(self, domain), consent.within(domain.prefix))
        changes = [(domain, version), *await self._as_site(top_folder(domain.prefix))]
        if domain.host not in config.domains:
            # A client before 0.7.0 removes a domain without its proxies, which must not return.
            changes += await self._proxy_removals(domain.host, domain.created_at)
        await self._change_all([*changes, *((it, ANY) for it in passwords)], entry)

    async def _proxy_removals(self, host: str, now: float) -> list[tuple[Setting, int]]:
        proxies = await self.internal.settings(f"{records.PROXIES}{host}/", records.Proxy)
        return [(it.removed(now), ANY) for it in proxies if not it.removed_at]

    async def _as_site(self, folder: str) -> list[tuple[Setting, int]]:
        """Return the change that makes a bucket a site, unless that has been decided already."""
        if validation.is_bucket(folder):
            bucket, version = await self.internal.setting(records.bucket_page(folder), Bucket)
            if bucket is not None and bucket.is_site is None:
                return [(replace(bucket, is_site=True), version)]
        return []

    async def check_domain(
        self, host: str, *, to: str = "", redirect_to: str = "", previews: bool = False, certificate: str = ""
    ) -> Domain:
        """Return the domain that `add_domain` would add, or raise its error. This changes nothing."""
        planned = await self._planned_domain(host, to, redirect_to, previews)
        return await self._with_settings(*planned, certificate)

    async def _planned_domain(
        self, host: str, to: str, redirect_to: str, previews: bool
    ) -> tuple[Domain, int | None]:
        """Return a domain, and the version of the page that it would replace or None if it exists already."""
        if previews and (to or redirect_to):
            raise BadRequest("a preview domain serves the previews of all sites; give it no prefix or URL")
        if not previews and bool(to) == bool(redirect_to):
            raise BadRequest("a domain needs either a prefix to serve or a URL to redirect to, but not both")
        host, now = validation.checked_host(host), time.time()
        if previews:
            check_preview_domain(host)
            domain = Domain(host, created_at=now)
        elif to:
            domain = Domain(host, domain_prefix(host, to), created_at=now)
        else:
            domain = Domain(host, "", validation.checked_redirect(redirect_to, host), now)
        config = await self._domain_config()
        existing, version = config.domains.get(host), _version_in(config, host)
        if existing is None:
            check_names_free(config, domain)
            check_unreserved(host, await self.status())
            return domain, version
        if existing.is_for_proxies and to:
            return replace(existing, prefix=domain.prefix, created_at=now, is_for_proxies=False), version
        if existing.target != domain.target:
            advice = f"remove it first with `dws domain rm {host}`"
            if to and not existing.is_for_previews:
                advice = f"move it with `dws domain set {host} --to {shell_word(domain.prefix)}`"
            raise Refused(f"the domain {host} already leads to {existing.target}; {advice}")
        return existing, None

    async def set_domain(
        self, host: str, *, hsts_s: int | None = None, by: str = "", to: str = "", allow_public: bool = False,
        allow_secret: Iterable[str] = (), allow_losses: bool = False,
        aliases: Sequence[str] | None = None, listings: bool | None = None,
        rules: Sequence[Rule] | None = None, certificate: str | None = None,
    ) -> Domain:  # fmt: skip
        """Change the given settings of a domain. Raises NotFound, and Unsafe like `add_domain`.

        Args:
            hsts_s: How long browsers insist on HTTPS after each visit. 0 ends that.
            to: The prefix to serve from now on. The domain keeps its proxies, and the prefix gets its
                passwords, unless that would change who can read the prefix at another address.
            allow_losses: Move the domain although the prefix lacks some of its apps.
            aliases: All further host names that answer as `host` does, each with its own certificate.
            listings: Show the entries of a folder that has no index page.
            rules: All of the domain's rules, in order.
            certificate: "acme", "internal" for the cluster's own authority, "off" for plain HTTP, or "auto"
                for the default. Raises Refused if the running gateways could never serve it.
        """
        given: dict[str, Any] = {
            "aliases": aliases, "listings": listings, "rules": rules, "certificate": certificate,
        }  # fmt: skip
        changes = {name: it for name, it in given.items() if it is not None}
        sets_hsts = hsts_s is not None or not (to or changes)
        if sets_hsts:
            validation.check_hsts(hsts_s)
        config, old, version = await self._existing_domain(host)
        host, now = old.host, time.time()
        prefix = domain_prefix(host, to) if to else old.prefix
        domain = replace(old, hsts_s=old.hsts_s if hsts_s is None else hsts_s, **changes)
        if prefix != old.prefix:
            domain = replace(domain, prefix=prefix, redirect_to="", created_at=now, is_for_proxies=False)
        if changes or (hsts_s and domain.certificate):
            parts = domain.rule_parts if rules is None else None
            domain = await self._checked_domain(config, replace(domain, rule_parts=parts))
        consent = Consent.of(allow_secret, allow_public=allow_public, allow_losses=allow_losses)
        if prefix == old.prefix:
            if domain != old:
                after = config.changed(domains=config.domains | {host: domain})
                uncovered = await action_removal_hazards(self, config, domain)
                require_accepted(rule_hazards(config, after, host) + uncovered, consent)
                detail = ", ".join([*[f"HSTS {hsts_s} s"] * sets_hsts, *changes])
                await self._change(domain, version, by, "domain set", host, detail)
                if changes:
                    await require_in_force(self._runner)
            return domain
        if old.is_for_previews:
            raise Refused(f"the domain {host} serves previews; remove it first with `dws domain rm`")
        require_accepted(await move_hazards(self, config, old, prefix), consent)
        await self._point(domain, version, AuditEntry(now, by, "domain set", host, prefix), consent)
        await require_in_force(self._runner)
        return domain

    async def remove_domain(
        self, host: str, *, by: str = "", with_certificate: bool = False, allow_public: bool = False
    ) -> Domain:
        """Stop serving a domain and its proxies, and return the domain. Raises NotFound.

        `with_certificate` deletes its certificate in the same write, so that no gateway orders another.
        Raises Unsafe if the domain has guards, unless `allow_public` is set.
        """
        config, domain, version = await self._existing_domain(host)
        after = config.changed(domains={name: it for name, it in config.domains.items() if it is not domain})
        require_accepted(rule_hazards(config, after, domain.host), Consent.of(allow_public=allow_public))
        entry = AuditEntry(time.time(), by, "domain rm", domain.host, domain.target)
        changes: list[tuple[Setting, int]] = [(replace(domain, removed_at=entry.at), version)]
        changes += await self._proxy_removals(domain.host, entry.at)
        if with_certificate:
            changes.append((records.HostCertificate(domain.host, removed_at=entry.at), ANY))
            entry = replace(entry, detail=f"{entry.detail}, with its certificate")
        await self._change_all(changes, entry)
        await require_in_force(self._runner)
        return domain

    async def _existing_domain(self, host: str) -> tuple[ClusterConfig, Domain, int]:
        host, config = validation.checked_host(host), await self.internal.config()
        if (domain := config.domains.get(host)) is None:
            check_names_free(config, Domain(host))
            raise NotConfigured(f"no such domain: {host}")
        return config, domain, _version_in(config, host)

    async def _domain_config(self) -> ClusterConfig:
        """Return a configuration that has only the domains."""
        config = ClusterConfig(await self.internal.records(records.DOMAINS))
        if any(it.rule_parts for it in config.domains.values()):
            return config.updated(await self.internal.records(RULE_PARTS))
        return config

    async def domains(self) -> list[Domain]:
        """Return all domains, sorted by host name."""
        return list((await self._domain_config()).domains.values())

    # -- the audit log -------------------------------------------------------------------------------

    async def audit_log(self, since: float = 0.0) -> list[AuditEntry]:
        """Return the changes to buckets, access keys, domains and releases from the Unix time `since` on."""
        return list(
            map(audit.entry_of, await self.internal.records(AUDIT_PREFIX, audit.first_page_at(since)))
        )

    # -- storage -------------------------------------------------------------------------------------

    async def _change(
        self, setting: Setting, version: int, by: str, action: str, target: str, detail: str = ""
    ) -> None:
        """Store a record with its audit entry, provided that its page still has `version`."""
        await self._change_all([(setting, version)], AuditEntry(time.time(), by, action, target, detail))

    async def _change_all(self, changes: Sequence[tuple[Setting, int]], entry: AuditEntry) -> None:
        """Store records atomically with an audit entry, provided that their pages have these versions."""
        await write_records(self, [RecordWrite.of(*change) for change in changes], entry)


def domain_prefix(host: str, to: str) -> str:
    check_no_upstream(host, to)
    [prefix] = validation.checked_prefixes([to])
    return f"{checked_site(prefix)}/"


async def move_hazards(client: ClientCalls, config: ClusterConfig, old: Domain, prefix: str) -> list[Hazard]:
    """Return a hazard if a domain would lose its site or its apps by serving another prefix."""
    if not await covers_anything(client, config, prefix):
        text = f"{old.host} would serve nothing, because {prefix} has no files"
        return [Hazard(ErrorReason.OUTAGE, text, (), "deploy the site there first")]
    apps = set(await client.internal.app_paths(old.prefix[:-1]) if old.prefix else ())
    if not (lost := sorted(apps.difference(await client.internal.app_paths(prefix[:-1])))):
        return []
    text, names = f"{old.host} would stop serving these apps", [old.prefix + it[1:] for it in lost]
    remedy = f"first serve each in the new folder, as in `--at {shell_word(prefix + lost[0][1:])}`"
    return [Hazard(ErrorReason.OUTAGE, text, names, remedy, ALLOW_LOSSES)]


def _version_in(config: ClusterConfig, host: str) -> int:
    """Return the version of a domain's page."""
    return config.stored(records.DOMAINS + host).version


def check_same_certificate(existing: Domain, given: str) -> None:
    """Raise Refused if a command that only adds domains names another certificate for an existing one."""
    if given and (source := validation.checked_source(given)) != existing.certificate:
        command = f"dws domain set {shell_word(existing.host)} --certificate {source or AUTO}"
        raise Refused(f"the domain {existing.host} exists with another certificate; first run `{command}`")


def check_unreserved(host: str, status: ClusterStatus) -> None:
    """Raise Refused if a running gateway needs a host name for itself."""
    for gateway in status.front_ends:
        if not gateway.is_down and is_reserved_host(host, gateway.reserved_hosts):
            raise Refused(
                f"{host} cannot be a domain, because the gateway {gateway.name} serves deploys, S3 or"
                " the console at that name; choose another name, or change the gateway's --hostname"
            )


async def bucket_infos(
    client: ClientCalls, names: list[str], settings: dict[str, Bucket]
) -> list[BucketInfo]:
    """Return these top-level folders with their usage and domains, whether or not they exist."""
    config = ClusterConfig(await client.internal.records(records.DOMAINS), await client.private_prefixes())
    config.buckets = settings
    return await bucket_infos_in(client, names, config)


async def bucket_infos_in(client: ClientCalls, names: list[str], config: ClusterConfig) -> list[BucketInfo]:
    """Return the same as `bucket_infos`, for a caller that has the configuration already."""
    usage, settings = await client.internal.usage_of(names), config.buckets
    folders = [ROOT if name == ROOT else f"/{name}/" for name in names]
    redirects = redirects_by_folder(config)
    return [
        BucketInfo(
            name, visibility(config, folder).is_open, quota_of(settings, name),
            used.charged_bytes, used.pages,
            config.domains_by_folder.get(top_folder(folder), []), settings.get(name),
            history_of(settings, name), used.kept_bytes - used.inherited_bytes,
            used.kept_versions - used.inherited_versions, tuple(published_at(config, folder)),
            used.inherited_bytes, used.inherited_versions,
            tuple(it.domain for it in redirects.get(top_folder(folder), ())),
            space_of(name, used, history_of(settings, name).keeps_versions),
        )
        for name, folder, used in zip(names, folders, usage, strict=True)
    ]  # fmt: skip


async def sealed_credentials(
    client: ClientCalls, imported: tuple[str, str] | None
) -> tuple[str, str, bytes, str]:
    """Return an access key's id, its secret, the encrypted secret and the public key used for that."""
    if (public_key := await client.internal.cluster_public_key()) is None:
        raise ConfigError(
            "access keys need a cluster with keys, and a client with its admin key (--keys or --key)."
            " A cluster without keys checks no credentials"
        )
    from dws.auth.sealing import new_credentials, seal

    key_id, secret = imported or new_credentials()
    validation.check_credentials(key_id, secret)
    return key_id, secret, seal(secret, public_key), public_key.decode()


async def with_maker(client: ClientCalls, key: AccessKey, by: str = "") -> AccessKey:
    """Return a new key with the name and the id of the access key that creates it, if one does."""
    author = await author_of(client, by)
    if not author.startswith(AUTHOR_PREFIX):
        return key
    maker, _ = await client.internal.setting(records.KEYS + author.removeprefix(AUTHOR_PREFIX), AccessKey)
    return replace(key, made_by=maker.name, made_by_id=maker.id) if maker else key


async def amend_access_key(
    client: ClientCalls, name: str, changes: dict[str, object], detail: str
) -> AccessKey:
    """Change fields of a key that is not revoked. `detail` is for the audit log. Raises NotFound."""
    key, version = await _existing_key(client, name)
    if (changed := replace(key, **changes)) != key:
        entry = AuditEntry(time.time(), "", "access-key set", key.name, detail)
        await write_records(client, [RecordWrite.of(changed, version)], entry)
    return changed


async def _existing_key(client: ClientCalls, name: str) -> tuple[AccessKey, int]:
    name = validation.checked_key_name(name)
    key, version = await client.internal.setting(records.KEYS + name, AccessKey)
    if key is None or key.revoked_at:
        raise NotConfigured(f"the access key {name} was revoked" if key else f"no such access key: {name}")
    return key, version


def reissued(old: AccessKey, key: AccessKey, config: ClusterConfig, now: float) -> AccessKey:
    """Return a changed key whose new grants work. Raises Refused if that would revive an ended grant.

    A bucket that reuses the name of a removed one accepts only keys that are newer than the removal.
    """
    holder = Principal.of_key(FrontEnd.HTTP, old)
    ended = {it for it in chain(*key.grants.values()) if has_ended(holder, it, config)}
    kept = ended.intersection(chain(*old.grants.values()))
    if ended == kept:
        return key
    if kept:
        raise Refused(
            f"some grants of the access key {key.name} ended when their bucket was removed; leave out"
            f" {', '.join(sorted(kept))}, and grant that in a second step if it is meant for the new bucket"
        )
    return replace(key, created_at=now)


def _with_site(bucket: Bucket, is_site: bool | None) -> Bucket:
    if is_site is None:
        return bucket
    if bucket.name == ROOT:
        raise BadRequest("/ is always a site: only a bucket can ignore its _headers and _redirects files")
    return replace(bucket, is_site=is_site)


def _checked_quota(quota_bytes: int) -> int:
    if type(quota_bytes) is not int or not 0 <= quota_bytes <= _QUOTA_MAX_BYTES:
        raise BadRequest(f"a quota must be a whole number of bytes, or 0 for none, got {quota_bytes!r}")
    return quota_bytes


def _bucket_text(
    public: bool | None, quota_bytes: int | None, is_site: bool | None, change: HistoryChange
) -> str:
    parts = [] if public is None else ["public" if public else "private"]
    if quota_bytes is not None:
        parts.append(f"quota {quota_bytes:,} bytes" if quota_bytes else "no quota")
    if is_site is not None:
        parts.append("site" if is_site else "not a site")
    return ", ".join(filter(None, [*parts, change.text]))
