"""The client methods that read buckets, access keys, domains and the audit log. `dws.config` changes them."""

import time
from math import inf

from msgspec import Struct, field

from dws.access.visibility import published_at, visibility
from dws.errors import NotConfigured
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import SpaceUse, Versions, View
from dws.protocol.names import AUDIT_PREFIX, KEY_USE_PREFIX, S3_BUCKETS
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of, versions_of
from dws.tenancy import audit, records, validation
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig, quota_of, top_folder
from dws.tenancy.history import (
    NO_HISTORY,
    HistoryPolicy,
    can_have_history,
    folder_of,
    history_of,
)
from dws.tenancy.records import ROOT, AccessKey, Bucket, Domain, bucket_prefix
from dws.tenancy.redirects import redirects_by_folder
from dws.tenancy.space import space_document, space_of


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
    async def buckets(self) -> list[BucketInfo]:
        """Return every bucket and every other top-level folder by name, and `/` if it has settings.

        A removed bucket or an emptied folder is included for as long as it keeps versions.
        """
        config = await self.internal.config()
        names = {it.name for it in config.buckets.values() if not it.removed_at}
        names |= {it.name.removeprefix(S3_BUCKETS) for it in await self.internal.records(S3_BUCKETS)}
        names.update(filter(validation.is_bucket, map(top_folder, await self._top_folders(config.buckets))))
        return await bucket_infos(self, sorted(names), config)

    async def _top_folders(self, settings: dict[str, Bucket]) -> list[str]:
        if any(history_of(settings, name).keeps_versions for name in settings):
            request = Versions("/", View.ALL, LIST_MAX_ENTRIES, delimiter="/", only_folders=True)
            return [folder async for reply in versions_of(self, request) for folder in reply.folders]
        return [folder async for reply in pages_of(self, "/", delimiter="/") for folder in reply.folders]

    async def bucket(self, name: str) -> BucketInfo:
        """Return one bucket or top-level folder. Raises NotFound."""
        name = validation.checked_bucket(name)
        config = await self.internal.config()
        await self._require_bucket(name, config.buckets.get(name))
        return (await bucket_infos(self, [name], config))[0]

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

    async def access_keys(self) -> list[AccessKeyInfo]:
        """Return all access keys by name, including revoked and expired ones."""
        used = {
            it.name.removeprefix(KEY_USE_PREFIX): it.modified
            for it in await self.internal.records(KEY_USE_PREFIX)
        }
        keys = (await self.internal.config()).pages_of(AccessKey).values()
        return [AccessKeyInfo(key, used.get(key.id, 0.0)) for key in keys]

    async def domains(self) -> list[Domain]:
        """Return all domains, sorted by host name."""
        return [it for _, it in sorted((await self.internal.config()).domains.items())]

    async def audit_log(self, since: float = 0.0) -> list[AuditEntry]:
        """Return the changes to buckets, access keys, domains and releases from the Unix time `since` on."""
        return list(
            map(audit.entry_of, await self.internal.records(AUDIT_PREFIX, audit.first_page_at(since)))
        )


async def bucket_infos(client: ClientCalls, names: list[str], config: ClusterConfig) -> list[BucketInfo]:
    """Return these top-level folders with their usage and domains, whether or not they exist."""
    usage, settings = await client.internal.usage_of(names), config.buckets
    folders = [bucket_prefix(name) for name in names]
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
