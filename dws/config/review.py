"""Completes a plan with what only the cluster knows, and finds its hazards before anything is written.

Each change is reviewed against the configuration that the earlier stages of the plan will have left, so a
password in a plan already protects the domain that the plan adds. The review only reads.
"""

import os
from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import chain
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dws.access.password_settings import setting_for
from dws.access.policy import FrontEnd, Principal, has_ended
from dws.access.visibility import visibility
from dws.config.bucket_review import check_access_block, expiry_hazards
from dws.config.change import DOMAINS_RANK, KEEP, REMOVE, Change, World
from dws.config.consistency import check_nodes_serve
from dws.config.entries import entries_for, entry
from dws.errors import BadRequest, ConfigError, ErrorReason, Refused
from dws.hazards import ALLOW_LOSSES, Hazard, exposure
from dws.primitives.printable import shell_word
from dws.protocol.names import ROSTER_PAGE
from dws.sdk import password_review, publication
from dws.sdk.audited import author_of
from dws.sdk.calls import ClientCalls
from dws.tenancy import passwords, validation
from dws.tenancy.app_groups import is_closed
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.history import history_of
from dws.tenancy.proxies import host_ids
from dws.tenancy.records import (
    KEYS,
    ROOT,
    AccessKey,
    AppGroups,
    Bucket,
    Domain,
    Proxy,
    ProxyUpstream,
    Setting,
    SitePassword,
    page_of,
)
from dws.tenancy.records.access_keys import AUTHOR_PREFIX
from dws.tenancy.records.proxies import HIDDEN
from dws.tenancy.upstreams import parse_upstream

_SALT_BYTES: Final = 16


class Step(NamedTuple):
    """A reviewed change, followed by those that it needs in the same write."""

    changes: list[Change]
    entries: list[AuditEntry]
    hazards: list[Hazard]


class Review:
    """The review of one plan. Call `step` for each of its `changes`, in their order."""

    def __init__(self, client: ClientCalls, world: World, changes: list[Change], by: str) -> None:
        self._client, self._world, self._changes, self._by = client, world, changes, by
        self._config = world.config
        self._unstaged: list[Change] = []
        self._rank = 0
        self._written = {it.page for it in changes}
        """The pages that the plan writes. Each is written only once."""
        self._needed: list[Change] = []
        """The other changes that the current one needs."""
        self._routed = world.config
        """The configuration with all domains and proxies of the plan, once their stage has begun."""
        self._uncovered: set[str] = set()

    async def step(self, change: Change) -> Step:
        """Complete and review the next change."""
        # Within a stage, only passwords depend on each other. Staging costs a copy of the indexes.
        if change.order[0] != self._rank or isinstance(change.new, SitePassword) or self._needed:
            self._stage(change.order[0])
        hazards, self._needed = list[Hazard](), []
        if change.has_effect:
            with change.blamed():
                check_access_block(self._world.status, self._config, change)
                new, hazards = await self._completed(change)
            change = change._replace(new=new)
        changes = [change, *self._needed]
        entries = [each for it in changes for each in entries_for(it, self._config)]
        self._unstaged += changes
        return Step(changes, entries, hazards)

    def result(self) -> ClusterConfig:
        """Return the configuration that the reviewed changes would leave."""
        self._stage(self._rank)
        return self._config

    @cached_property
    def _planned(self) -> ClusterConfig:
        """The present configuration with the plan's domains, which are written after its new passwords."""
        return self._world.config.with_records(*(it.new for it in self._changes if it.host))

    def _stage(self, rank: int) -> None:
        """Apply the reviewed changes to the configuration that later steps see, and begin the next rank."""
        self._config = self._config.with_records(*(it.new for it in self._unstaged if _is_indexed(it)))
        if rank == DOMAINS_RANK != self._rank:
            self._routed = self._config.with_records(*(it.new for it in self._changes if it.host))
        self._rank, self._unstaged = rank, []

    def _need(self, records: Iterable[Setting], logged: AuditEntry | None = None) -> None:
        """Add records to the write of the current change, unless the plan writes their pages anyway."""
        for change in (Change.to(self._world.config, it, is_implied=True, entry=logged) for it in records):
            if change.page not in self._written:
                self._written.add(change.page)
                self._needed.append(change)

    async def _completed(self, change: Change) -> tuple[Any, list[Hazard]]:
        match new := change.new:
            case Bucket() if not new.removed_at:
                return new, await self._bucket(change)
            case Domain() if not new.removed_at:
                return await self._domain(change)
            case Proxy():
                return await self._proxy(change)
            case AccessKey() if not new.revoked_at:
                return await self._key(change)
            case SitePassword() if new.removed_at:
                return new, await self._password_removal(change)
            case SitePassword():
                return await self._password(change)
        return new, []

    # -- buckets -------------------------------------------------------------------------------------

    async def _bucket(self, change: Change) -> list[Hazard]:
        client, config, new = self._client, self._config, change.new
        stored, name = config.buckets.get(new.name), new.name
        if stored and stored.removed_at and (change.entry or stored.identity == new.identity):
            self._reopen_apps(change)
        hazards = await publication.bucket_hazards(client, config, new, opens=change.opens_bucket)
        settings = {it: config.buckets[it] for it in (name, ROOT) if it in config.buckets}
        hazards += await expiry_hazards(client, settings, new)
        is_shorter = history_of(settings | {name: new}, name).keep_s < history_of(settings, name).keep_s
        # The history of `/` applies to other folders too.
        if is_shorter and not change.is_reviewed:
            if name == ROOT or (await client.internal.usage_of([name]))[0].kept_versions:
                text = f"a shorter history would delete old versions in the bucket {name}"
                hazards.append(Hazard(ErrorReason.LOSS, text, (), "keep its `history`", ALLOW_LOSSES))
        return hazards

    def _reopen_apps(self, change: Change) -> None:
        """Open the app prefixes that a bucket's removal has closed, but not those of earlier buckets."""
        config = self._world.config
        for page, app in config.pages_of(AppGroups).items():
            if is_closed(app) and top_folder(app.prefix) == change.new.name:
                if config.stored(page).version == config.stored(change.page).version:
                    opened = AppGroups(app.prefix, removed_at=self._world.now)
                    self._need([opened], entry("bucket allow-app", app.prefix))

    # -- domains and proxies -------------------------------------------------------------------------

    async def _domain(self, change: Change) -> tuple[Domain, list[Hazard]]:
        client, config, old, new = self._client, self._config, change.old, change.new
        hazards = await self._uncovering_hazards(new.host)
        if old is None or old.target != new.target:
            hazards += await self._follow_passwords(change)
            bucket = config.buckets.get(top_folder(new.prefix))
            if bucket and bucket.is_site is None:
                self._need([replace(bucket, is_site=True)])
            hazards += [] if change.is_reviewed else await publication.domain_hazards(client, config, new)
            if old and new.prefix and (old.prefix or old.redirect_to):
                hazards += await self._move_hazards(old, new.prefix)
        rules = []
        for rule in new.rules:
            await self._check_pinned(rule.upstreams + rule.login_upstreams)
            hidden, sealed = await self._sealed(rule.secret_headers, rule.sealed_headers)
            rules.append(replace(rule, secret_headers=hidden, sealed_headers=sealed))
        return replace(new, rules=tuple(rules)), [] if change.is_reviewed else hazards

    async def _follow_passwords(self, change: Change) -> list[Hazard]:
        """Let the passwords of a domain's URLs follow it to its new target."""
        config, new = self._config, change.new
        copies, hazards = await password_review.follow_domain(self._client, config, new)
        if change.mark and copies:
            stored = config.pages_of(SitePassword)
            declared = {page: it for page, it in stored.items() if self._world.config.declared_by(page)}
            declared |= {it.page: stored.get(it.page, it.new) for it in self._changes if it.page in stored}
            ended = {it.page for it in self._changes if it.action == REMOVE}
            # The file's own passwords for a folder replace those that would follow the domain there.
            protected = {it.prefix for page, it in declared.items() if page not in ended}
            copies = [it for it in copies if it.prefix not in protected]
            # The file would not manage a copy of its own password, which would then outlast every change.
            hashes = {it.scrypt for it in declared.values()}
            if left := sorted({it.prefix for it in copies if it.scrypt in hashes}):
                text = f"{new.host} would leave its declared passwords behind, and serve these folders"
                hazards.append(exposure(text, f"write their `path` as {new.host}/PATH", left))
            copies = [it for it in copies if it.scrypt not in hashes]
        self._need({page_of(it): it for it in copies}.values())
        return hazards

    async def _move_hazards(self, old: Domain, prefix: str) -> list[Hazard]:
        """Return a hazard if a domain would lose its site or its apps by serving another prefix."""
        client = self._client
        if not await password_review.covers_anything(client, self._config, prefix):
            text = f"{old.host} would serve nothing, because {prefix} has no files"
            return [Hazard(ErrorReason.OUTAGE, text, (), "deploy the site there first")]
        apps = set(await client.internal.app_paths(old.prefix[:-1]) if old.prefix else ())
        if not (lost := sorted(apps.difference(await client.internal.app_paths(prefix[:-1])))):
            return []
        text, names = f"{old.host} would stop serving these apps", [old.prefix + it[1:] for it in lost]
        remedy = f"first serve each in the new folder, as in `--at {shell_word(prefix + lost[0][1:])}`"
        return [Hazard(ErrorReason.OUTAGE, text, names, remedy, ALLOW_LOSSES)]

    async def _proxy(self, change: Change) -> tuple[Proxy, list[Hazard]]:
        proxy = change.new
        if proxy.removed_at:
            return proxy, await self._uncovering_hazards(proxy.host)
        await self._check_pinned(proxy.upstreams)
        hidden, sealed = await self._sealed(proxy.request_headers, proxy.sealed_headers)
        proxy = replace(proxy, request_headers=hidden, sealed_headers=sealed, changed_at=self._world.now)
        prefix = self._routed.domains[proxy.host].prefix
        if prefix and not (change.old or proxy.path or visibility(self._config, prefix).is_open):
            # With a proxy there, 0.8.0 would publish the private files that the reserved root hides.
            if prefix in await self._client.internal.app_paths(""):
                check_nodes_serve(self._world.status, "a proxy at a reserved root")
        return proxy, []

    async def _uncovering_hazards(self, host: str) -> list[Hazard]:
        if host in self._uncovered:
            return []
        self._uncovered.add(host)
        return await publication.uncovering_hazards(self._client, self._config, self._routed, host)

    async def _check_pinned(self, upstreams: Iterable[ProxyUpstream]) -> None:
        """Raise Refused if a cluster of hosts would store a local address without its host."""
        if not host_ids(self._world.status) and any(
            parse_upstream(it.url).is_local and not it.host_id for it in upstreams
        ):
            if await self._client.internal.record(ROSTER_PAGE):
                raise Refused("no host's gateway is running, so the upstream has no host; see `dws status`")

    async def _sealed(
        self, headers: Mapping[str, Any], sealed: Mapping[str, bytes]
    ) -> tuple[dict[str, Any], dict[str, bytes]]:
        """Encrypt the new values of request headers if the cluster has keys. Any client can read records."""
        kept = {name: it for name, it in sealed.items() if headers.get(name) == HIDDEN}
        given = {name: it for name, it in headers.items() if it and it != HIDDEN}
        if not (given and (public_key := await self._client.internal.cluster_public_key())):
            return dict(headers), kept
        from dws.auth.sealing import seal  # imported lazily, because most commands need no cryptography

        kept |= {name: seal(value, public_key) for name, value in given.items()}
        return {**headers, **dict.fromkeys(given, HIDDEN)}, kept

    # -- keys and passwords --------------------------------------------------------------------------

    async def _key(self, change: Change) -> tuple[AccessKey, list[Hazard]]:
        key, config = change.new, self._config
        if change.old:
            key = _reissued(change.old, key, config, self._world.now)
        if change.secret:
            key = await sealed_key(self._client, key, change.secret)
            author = await author_of(self._client, self._by)
            maker = config.records.get(KEYS + author.removeprefix(AUTHOR_PREFIX))
            maker = maker if isinstance(maker, AccessKey) and author.startswith(AUTHOR_PREFIX) else None
            key = replace(key, made_by=maker.name if maker else "", made_by_id=maker.id if maker else "")
        # Unlike a command, a file repeats itself, and so could undo a revocation unnoticed.
        stored = self._world.config.stored(change.page)
        is_revived = not change.old and getattr(stored.setting, "id", "") == key.id
        if is_revived and change.mark and stored.mark.secret in (b"", change.mark.secret):
            text = f"the access key {key.name} was revoked, and could come back with the same secret"
            return key, [Hazard(ErrorReason.EXPOSURE, text, (), "give it another `id` and a new secret")]
        return key, []

    async def _password(self, change: Change) -> tuple[SitePassword, list[Hazard]]:
        client, record, config = self._client, change.new, self._config
        if record.previews and not passwords.is_folder_prefix(record.prefix):
            raise BadRequest("a proxy has no previews; leave out --previews")
        if change.secret:
            record = passwords.with_hash(
                record, await client.internal.runner.offload(new_hash, change.secret)
            )
        prefix, hazards = record.prefix, []
        if (prefix, record.previews) not in config.passwords and passwords.is_folder_prefix(prefix):
            # A folder that the plan publishes or creates is no typo, even while it is empty.
            is_named = prefix[1:-1] in self._planned.domains_by_folder or prefix[1:-1] in config.buckets
            meant = prefix if is_named else await password_review.meant_prefix(client, config, prefix)
            hazards = await password_review.new_password_hazards(
                client, config, prefix, meant, record.previews
            )
        return replace(record, set_at=password_review.password_time(config, prefix)), hazards

    async def _password_removal(self, change: Change) -> list[Hazard]:
        client, config, record = self._client, self._config, change.new
        prefix, after = record.prefix, config.with_records(record)
        if rest := after.passwords.get((prefix, record.previews)):
            # Two removals could each rely on the other's user, and end the protection together.
            users = (self._world.config.records.get(page_of(it)) for it in rest.users.values())
            self._need([it for it in users if it and page_of(it) not in self._written][:1])
            return []
        is_folder, outer = passwords.is_folder_prefix(prefix), setting_for(after, prefix, record.previews)
        hazards = []
        # A command that names a user does not say that the protection ends. A file gets the review of guards.
        if (record.previews or not change.mark) and not (change.is_reviewed or outer):
            text = (
                f"without its last user, visitors of {passwords.shown_prefix(prefix)} would need no password"
            )
            hazards.append(exposure(text, "add another user first"))
        if is_folder and not record.previews:
            hazards += await publication.password_removal_hazards(client, after, prefix)
            hazards += await password_review.doubling_hazards(client, config, after, prefix) if outer else []
        return hazards


def _is_indexed(change: Change) -> bool:
    """Return True if later steps depend on a change."""
    return change.action != KEEP and isinstance(
        change.new, Bucket | Domain | Proxy | AccessKey | SitePassword
    )


def new_hash(password: str) -> str:
    """Return the text of a new, salted hash. Raises BadRequest. Keep it off an event loop."""
    salt = os.urandom(_SALT_BYTES)
    hashed = passwords.hash_password(passwords.checked_password(password), salt)
    return passwords.hash_of(SitePassword("", "", salt=salt, scrypt=hashed))


async def sealing_key(client: ClientCalls) -> bytes:
    """Return the public key for the secrets of access keys. Raises ConfigError if the cluster has none."""
    if (public_key := await client.internal.cluster_public_key()) is None:
        raise ConfigError(
            "access keys need a cluster with keys, and a client with its admin key (--keys or --key)."
            " A cluster without keys checks no credentials"
        )
    return public_key


async def sealed_key(client: ClientCalls, key: AccessKey, secret: str) -> AccessKey:
    """Return an access key with a secret that only the cluster's nodes can decrypt."""
    from dws.auth.sealing import seal

    public_key = await sealing_key(client)
    validation.check_credentials(key.id, secret)
    return replace(key, sealed_secret=seal(secret, public_key), sealed_for=public_key.decode())


def _reissued(old: AccessKey, key: AccessKey, config: ClusterConfig, now: float) -> AccessKey:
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
