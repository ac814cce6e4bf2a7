"""The client methods that change buckets."""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from dws.config.change import CHANGE, KEEP, Change, World
from dws.config.changing import change, read_world
from dws.config.entries import entry
from dws.errors import BadName, BadRequest, Conflict, Refused
from dws.hazards import Consent
from dws.protocol.names import IMPORT_LEDGERS, S3_BUCKETS
from dws.sdk.bucket_reuse import back_in_use, closing_apps
from dws.sdk.calls import ClientCalls
from dws.sdk.config_calls import BucketInfo, ConfigCalls
from dws.sdk.paging import pages_of
from dws.tenancy import bucket_history, validation
from dws.tenancy.audit import BUCKET_REMOVAL_ACTION
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.history import default_history_s, history_of
from dws.tenancy.records import BY_ADMIN, ROOT, Bucket, LifecycleRule, LockSettings, bucket_page

_QUOTA_MAX_BYTES: Final = (1 << 63) - 1


class BucketCalls(ConfigCalls):
    async def create_bucket(
        self, name: str, *, public: bool | None = None, quota_bytes: int = 0, history_s: float | None = None,
        object_lock: LockSettings | None = None, is_site: bool | None = None, by: str = "",
        creator: str = BY_ADMIN, by_owner: bool = False, allow_public: bool = False,
        allow_secret: Iterable[str] = (),
    ) -> Bucket:  # fmt: skip
        """Create a bucket. A new one is private by default, and an existing folder keeps its visibility.

        By default it keeps the cluster's `default_history`, which never shortens the history of existing
        files. A new one is not a site until it has a domain. See `set_bucket`. It gets neither the keys nor
        the history of a removed bucket of its name; see `reopen_bucket`. Only the S3 gateway passes `creator`
        and `by_owner`.
        """
        name, world = validation.checked_bucket(name), await read_world(self)
        if world.config.bucket(name) or name == ROOT:
            raise Refused(f"the bucket {name!r} already exists; change it with `dws bucket set`")
        bucket = await new_bucket(
            self, world, name, creator, by_owner=by_owner, has_history=history_s is None
        )
        bucket = replace(_with_site(bucket, is_site), quota_bytes=_checked_quota(quota_bytes))
        bucket = replace(bucket, public=bucket.public if public is None else public)
        asked = HistoryChange(history_s, object_lock=object_lock)
        bucket = bucket_history.changed(bucket, asked, world.config.buckets, world.now)
        wanted = Change.to(world.config, bucket, is_reviewed=True)
        await change(self, world, [wanted], by, Consent.of(allow_secret, allow_public=allow_public))
        return bucket

    async def set_bucket(
        self, name: str, *, public: bool | None = None, quota_bytes: int | None = None,
        history_s: float | None = None, versioning: str | None = None,
        object_lock: LockSettings | None = None, lifecycle: Sequence[LifecycleRule] | None = None,
        is_site: bool | None = None, expected: Bucket | None = None, by: str = "",
        allows_compliance: bool | None = None, retention_max_s: int | None = None, by_owner: bool = False,
        allow_public: bool = False, allow_secret: Iterable[str] = (), allow_losses: bool = False,
        clear_access_block: bool = False,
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
            allow_public: Do not raise Unsafe if this ignores the passwords in files, and write the mark if
                it opens what a domain guards.
            allow_secret: The secret files that may become public, by their paths within the bucket.
            allow_losses: Do not raise Unsafe if a new rule expires old files that no history keeps.
            clear_access_block: Remove its S3 public access block. This alone publishes nothing.
        """
        name = validation.checked_bucket(name)
        asked = HistoryChange(
            history_s, versioning, object_lock, lifecycle, allows_compliance, retention_max_s
        )
        if (public, quota_bytes, is_site, asked) == (
            None,
            None,
            None,
            HistoryChange(),
        ) and not clear_access_block:
            raise BadRequest("nothing to change: give the bucket's visibility, quota or history")
        world = await read_world(self)
        await self._require_bucket(name, world.config.buckets.get(name))
        if expected not in (None, world.config.bucket(name) or Bucket(name)):
            raise Conflict(f"the settings of the bucket {name!r} were changed by another client")
        # The S3 gateway, which also acts for other keys than an admin's, always passes `expected`.
        bucket = await bucket_in_use(self, world, name, "" if expected else BY_ADMIN, by_owner=by_owner)
        bucket = _with_site(bucket.without_access_block() if clear_access_block else bucket, is_site)
        if public is not None:
            bucket = bucket.with_visibility(public)
        if quota_bytes is not None:
            bucket = replace(bucket, quota_bytes=_checked_quota(quota_bytes))
        bucket = bucket_history.changed(bucket, asked, world.config.buckets, world.now)
        consent = Consent.of(allow_secret, allow_public=allow_public, allow_losses=allow_losses)
        if (wanted := setting_change(world, bucket)).action == KEEP and public is not None:
            # A restore and a rebuilt catalog both need to see that the owner has chosen this visibility.
            logged = entry("bucket set", name, "public" if public else "private")
            wanted = wanted._replace(action=CHANGE, entry=logged)
        await change(self, world, [wanted], by, consent)
        return bucket

    async def remove_bucket(self, name: str, *, by: str = "", by_owner: bool = False) -> BucketInfo:
        """Remove a bucket that has no pages, S3 versions, unfinished uploads, domains or running apps.

        The folder of a private bucket stays private, with its quota, so that a late upload is never public.
        It also keeps its history. The grants that access keys and tokens have for it end. `/` only loses its
        quota and returns to the default visibility.

        Args:
            by_owner: True if the S3 gateway acts for a credential of this very bucket. The grants then last
                until somebody else creates a bucket of this name.
        """
        info, world = await self.bucket(name), await read_world(self)
        name, config, logged = info.name, world.config, entry(BUCKET_REMOVAL_ACTION, info.name)
        bucket = config.buckets.get(name) or Bucket(name)
        if name == ROOT:
            public = False if await self.internal.cluster_public_key() else None
            root = replace(bucket, public=public, quota_bytes=0)
            await change(self, world, [Change.to(config, root, entry=logged)], by)
            return info
        removed = bucket.with_visibility(False if bucket.public is False else None)
        removed = bucket_history.after_removal(
            replace(removed, removed_at=world.now), config.buckets, world.now
        )
        changes = [Change.to(config, removed if by_owner else removed.retired(), entry=logged)]
        changes += (Change.to(config, it, is_implied=True) for it in await closing_apps(self, config, name))
        await change(self, world, changes, by)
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
        name, world = validation.checked_bucket(name), await read_world(self)
        stored = world.config.buckets.get(name)
        if stored is None or (bucket := stored.reopened()) == stored:
            raise Refused(f"there is no removed bucket {name!r} to reopen")
        await change(self, world, [Change.to(world.config, bucket, entry=entry("bucket reopen", name))], by)
        return bucket


async def new_bucket(
    client: ClientCalls, world: World, name: str, creator: str, *, by_owner: bool = False,
    has_history: bool = True,
) -> Bucket:  # fmt: skip
    """Return the settings with which a bucket starts. `has_history` gives it the default history."""
    config, existing = world.config, world.config.buckets.get(name)
    bucket = await bucket_in_use(client, world, name, creator, by_owner=by_owner)
    if existing and existing.identity != bucket.identity and creator == BY_ADMIN:
        bucket = replace(bucket, lock_limits=None)  # they were set for the previous customer
    if not await client.internal.is_folder(name):
        if not validation.is_dns_bucket(name):
            raise BadName(f"invalid bucket name {name!r}: it must have {validation.NEW_BUCKET_RULE}")
        bucket = replace(bucket, public=False, is_site=name in config.domains_by_folder or None)
    # A key must not take over an administrator's bucket by deleting and recreating it.
    owner = BY_ADMIN if existing and existing.belongs_to_admin else creator
    bucket = replace(bucket, created_at=world.now, creator=owner)
    # Nor may it shorten the history that an administrator has chosen.
    history_s = await _new_history_s(client, world, name, existing is None or creator == BY_ADMIN)
    return bucket_history.changed(
        bucket, HistoryChange(history_s if has_history else None), config.buckets, world.now
    )


async def _new_history_s(client: ClientCalls, world: World, name: str, may_shorten: bool) -> float | None:
    """Return the default history for a new bucket, or None if it keeps its folder's."""
    setting = world.status.default_history
    if (default_s := default_history_s(setting)) > history_of(world.config.buckets, name).keep_s:
        return default_s
    if not (setting and may_shorten):
        return None
    [usage] = await client.internal.usage_of([name])
    return None if usage.pages or usage.parts_bytes or usage.kept_versions else default_s


async def bucket_in_use(
    client: ClientCalls, world: World, name: str, creator: str, *, by_owner: bool
) -> Bucket:
    """Return the settings of a bucket or a folder that are to be changed. See `back_in_use`."""
    stored = world.config.buckets.get(name) or Bucket(name, created_at=world.now, creator=creator)
    return await back_in_use(
        client, stored, world.config.stored(bucket_page(name)).version, by_owner=by_owner
    )


def setting_change(world: World, bucket: Bucket) -> Change:
    """Return the change of the settings of an existing bucket or folder, which may have no record yet.

    A shorter history is no hazard here, because a caller who asks for one means to purge the older versions.
    """
    wanted = Change.to(world.config, bucket, is_reviewed=True)
    old = wanted.old or world.config.buckets.get(bucket.name) or Bucket(bucket.name)
    return wanted._replace(old=old, action=CHANGE) if wanted.old is None else wanted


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
