"""Completes a plan with what only the cluster knows, and reviews all of it before anything is written.

The commands' own reviews do the work. Each change is reviewed against the configuration that the earlier
changes will have left, so a password in the file already protects the domain that the file adds.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from msgspec.structs import replace

from dws.access.password_settings import setting_for
from dws.access.public_access import PublicAccess
from dws.access.visibility import public_prefixes
from dws.declared.plan import Change
from dws.declared.sections import World, request_values
from dws.errors import ErrorReason, NotAllowed, Refused
from dws.hazards import ALLOW_LOSSES, Hazard, exposure
from dws.protocol.extras import pack_extra
from dws.protocol.messages import ABSENT, ClusterStatus, Record
from dws.routing.review import first_password_hazards
from dws.sdk import config_calls, password_review, publication
from dws.sdk.audited import RecordWrite
from dws.sdk.calls import ClientCalls
from dws.sdk.internals import Internals
from dws.sdk.password_calls import new_hash, password_detail
from dws.sdk.proxy_calls import ProxyCalls
from dws.tenancy import bucket_history, passwords
from dws.tenancy.audit import AuditEntry
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.certification import check_certifiable
from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.history import history_of
from dws.tenancy.proxies import covers_proxy, domain_for
from dws.tenancy.records import BY_ADMIN, ROOT, AccessKey, Bucket, Domain, Proxy, Setting, SitePassword
from dws.tenancy.records.alerts import Receiver
from dws.tenancy.records.backups import BackupSchedule
from dws.tenancy.records.domains import split_domain
from dws.tenancy.records.marks import Mark, mark_in, with_mark
from dws.tenancy.records.registry import extra_of, page_of, setting_of, unstored_page

#: Returns the content of a schedule's page, and its hazards. It needs the cluster's key file.
SealSchedule = Callable[[BackupSchedule], tuple[bytes, list[Hazard]]]
#: The versions of the staged records start here, above all real ones.
_STAGED: Final = 1 << 62


class Step(NamedTuple):
    """A reviewed change, with the writes that make it and its audit entry."""

    change: Change
    writes: list[RecordWrite]
    entry: AuditEntry
    hazards: list[Hazard]


class _StagedInternals(Internals):
    _client: "Review"

    async def config(self) -> ClusterConfig:
        return self._client.config


class Review(config_calls.ConfigCalls, ProxyCalls):
    """A client that cannot write, and whose configuration includes the changes that it has reviewed."""

    def __init__(
        self, client: ClientCalls, world: World, pages: list[Record], changes: list[Change], by: str,
        seal_schedule: SealSchedule | None,
    ) -> None:  # fmt: skip
        super().__init__(client.internal.runner, timeout_s=client.timeout_s)
        self._world, self._by, self._seal_schedule = world, by, seal_schedule
        self._pages = {it.name: it for it in pages}
        self._staged, self._config, self._version = dict(self._pages), world.config, _STAGED
        self._is_stale = True
        declared = {page: it for page, it in world.config.records.items() if world.config.declared_by(page)}
        logins = (declared | {it.page: it.new for it in changes}).values()
        self._protected = {it.prefix for it in logins if isinstance(it, SitePassword) and not it.removed_at}
        self._written = {it.page for it in changes}
        """The pages that the plan writes. Each is written only once."""
        self._extra: list[Setting] = []
        """The other records that the current change needs."""

    @property
    def internal(self) -> Internals:
        return _StagedInternals(self, self._runner)

    @property
    def config(self) -> ClusterConfig:
        if self._is_stale:
            self._config = ClusterConfig(self._staged.values(), self._config.private)
            self._is_stale = False
        return self._config

    async def status(self, *_: Any, **__: Any) -> ClusterStatus:
        return self._world.status

    async def domains(self) -> list[Domain]:
        return list(self._world.config.domains.values())

    async def put(self, *_: Any, **__: Any) -> NoReturn:
        raise Refused("files of a removed bucket of this name are back; first run `dws bucket reopen`")

    async def step(self, change: Change) -> Step:
        """Complete and review the next change."""
        content, hazards, self._extra = b"", list[Hazard](), []
        if change.action != "mark":
            change, content, hazards = await self._completed(change)
        # A proxy keeps its error page, and the backup schedule its credentials.
        if change.action in ("change", "mark") and not content and self._pages[change.page].size:
            content = await self.get(change.page)
        extra = extra_of(change.new) if change.new else {}
        writes = [RecordWrite(change.page, change.new, extra, ABSENT, content, change.mark)]
        others = (it for it in self._extra if page_of(it) not in self._written)
        writes += (RecordWrite.of(it, ABSENT) for it in others)
        entry = self._entry(change)
        return Step(change, list(map(self._staged_write, writes)), entry, hazards)

    def _staged_write(self, write: RecordWrite) -> RecordWrite:
        """Add a write to the configuration, and return it with the version that it replaces."""
        pages = {write.page: write.extra}
        if isinstance(write.record, Domain):
            head, parts = split_domain(write.record)
            pages = {page_of(it): extra_of(it) for it in (head, *parts)}
        for page, extra in pages.items():
            self._version, self._is_stale = self._version + 1, True
            stand_in = unstored_page(page, pack_extra(with_mark(extra, write.mark or Mark())))
            self._staged[page] = replace(stand_in, version=self._version)
        self._written.add(write.page)
        return write._replace(version=stored.version) if (stored := self._pages.get(write.page)) else write

    async def _completed(self, change: Change) -> tuple[Change, bytes, list[Hazard]]:
        new, content, hazards = change.new, b"", list[Hazard]()
        match new:
            case Bucket():
                new, hazards = await self._bucket(change)
            case Domain() if not new.removed_at:
                hazards = await self._domain(change.old, new)
            case Proxy():
                new, hazards = await self._proxy(change)
            case AccessKey() if not new.revoked_at:
                new, hazards = await self._key(change)
            case SitePassword() if new.removed_at:
                hazards = await self._password_removal(new)
            case SitePassword():
                new, hazards = await self._password(change)
            case Receiver() if change.secret:
                new = await self._receiver(change)
            case BackupSchedule():
                if self._seal_schedule is None:
                    raise NotAllowed("[backup] needs the cluster's key file; run `dws apply` on a host")
                new = replace(new, set_at=self._world.now)
                content, hazards = self._seal_schedule(new)
        return change._replace(new=new), content, hazards

    async def _bucket(self, change: Change) -> tuple[Bucket, list[Hazard]]:
        before, name, world, new = self.config.buckets, change.name, self._world, change.new
        if change.old is None and name != ROOT:
            version = stored.version if (stored := self._pages.get(change.page)) else ABSENT
            start, _ = await self._new_bucket(name, before.get(name), version, BY_ADMIN)
            if "history_s" not in change.values:
                default_s = await self._new_history_s(name, history_of(before, name).keep_s, True)
                start = bucket_history.changed(start, HistoryChange(default_s), before, world.now)
            new = change.section.wanted(world, change.section.blank(world, name, {}), start, change.values)
        hazards = await publication.bucket_hazards(self, before.get(name), new, opens=change.opens_bucket)
        hazards += await self._expiry_hazards(before, new, world.now)
        if history_of(before | {name: new}, name).keep_s < history_of(before, name).keep_s:
            # The history of `/` applies to other folders too.
            if name == ROOT or (await self.internal.usage_of([name]))[0].kept_versions:
                text = f"a shorter history would delete old versions in the bucket {name}"
                hazards.append(Hazard(ErrorReason.LOSS, text, (), "keep its `history`", ALLOW_LOSSES))
        return new, hazards

    async def _domain(self, old: Domain | None, new: Domain) -> list[Hazard]:
        config = self.config
        hazards = await publication.action_removal_hazards(self, config, new)
        check_certifiable(config, new, self._world.status)
        for name in {new.host, *new.aliases}.difference((old.host, *old.aliases) if old else ()):
            config_calls.check_unreserved(name, self._world.status)
        if old is None or old.target != new.target:
            copies, hazards = await password_review.follow_domain(self, config, new)
            # The file's own passwords for a folder replace those that would follow the domain there.
            copies = [it for it in copies if it.prefix not in self._protected]
            # The file would not manage a copy of its own password, which would then outlast every change.
            declared = (it for page, it in config.records.items() if config.declared_by(page))
            hashes = {it.scrypt for it in declared if isinstance(it, SitePassword)}
            if left := sorted({it.prefix for it in copies if it.scrypt in hashes}):
                text = f"{new.host} would leave its declared passwords behind, and serve these folders"
                hazards.append(exposure(text, f"write their `path` as {new.host}/PATH", left))
            self._extra += (it for it in copies if it.scrypt not in hashes)
            self._extra += (it for it, _ in await self._as_site(top_folder(new.prefix)))
            hazards += await publication.domain_hazards(self, new)
            if old and old.prefix and new.prefix:
                hazards += await config_calls.move_hazards(self, config, old, new.prefix)
        return hazards

    async def _proxy(self, change: Change) -> tuple[Proxy, list[Hazard]]:
        if change.new.removed_at:
            return change.new, await publication.proxy_removal_hazards(self, change.old)
        values = request_values(self._world, change.values) if change.secret else {}
        proxy = await self._checked(await self._with_request_headers(change.new, values))
        if change.old or not (domain := domain_for(self.config, proxy)).prefix or proxy.path:
            return proxy, []
        return proxy, await publication.root_proxy_hazards(self, self.config, domain)

    async def _key(self, change: Change) -> tuple[AccessKey, list[Hazard]]:
        key, stored = change.new, self._pages.get(change.page)
        if change.old:
            key = config_calls.reissued(change.old, key, self.config, self._world.now)
        if change.secret:
            _, _, sealed, sealed_for = await config_calls.sealed_credentials(self, (key.id, change.secret))
            key = replace(key, sealed_secret=sealed, sealed_for=sealed_for, made_by="", made_by_id="")
            key = await config_calls.with_maker(self, key, self._by)
        is_revived = stored and not change.old and getattr(setting_of(stored), "id", "") == key.id
        if is_revived and stored and mark_in(stored.extra).secret in (b"", change.mark.secret):
            text = f"the access key {key.name} was revoked, and could come back with the same secret"
            return key, [exposure(text, "give it another `id` and a new secret")]
        return key, []

    async def _password(self, change: Change) -> tuple[SitePassword, list[Hazard]]:
        record, config = change.new, self.config
        if change.secret:
            record = passwords.with_hash(record, await self._runner.offload(new_hash, change.secret))
        prefix, hazards = record.prefix, []
        if passwords.is_folder_prefix(prefix) and (prefix, record.previews) not in config.passwords:
            meant = await password_review.meant_prefix(self, config, prefix)
            # A folder that the file publishes or creates is no typo, even while it is empty.
            if prefix[1:-1] in config.buckets.keys() | self._world.config.domains_by_folder.keys():
                meant = prefix
            hazards = await password_review.new_password_hazards(self, config, prefix, meant, record.previews)
        if not record.previews and (prefix, False) not in config.passwords:
            planned = config.changed(domains=self._world.config.domains)
            hazards += first_password_hazards(planned, prefix, record.user)
        return replace(record, set_at=password_review.password_time(config, prefix)), hazards

    async def _password_removal(self, record: SitePassword) -> list[Hazard]:
        config, prefix = self.config, record.prefix
        after = config.changed(passwords=dict(config.passwords))
        setting = after.passwords.pop((prefix, record.previews), None)
        if setting is None or len(setting.users) > 1:
            return []
        is_folder, apps = passwords.is_folder_prefix(prefix), await self.internal.app_paths("")
        if is_folder:
            is_served = bool(public_prefixes(after, prefix[:-1])) or covers_proxy(after, prefix)
            is_served |= record.previews or any(passwords.overlap(prefix, it) for it in apps)
        else:
            is_served = passwords.shown_prefix(prefix).partition("/")[0] in config.domains
        outer = setting_for(after, prefix, record.previews)
        need = f"only a password of {passwords.shown_prefix(outer.prefix)}" if outer else "no password"
        text = f"visitors of {passwords.shown_prefix(prefix)} would need {need}"
        hazards = [exposure(text, "keep a password for it in the file")] if is_served else []
        if is_folder and not record.previews:
            hazards += await publication.password_removal_hazards(self, after, prefix)
            hazards += await password_review.doubling_hazards(self, config, after, prefix) if outer else []
        return hazards

    async def _receiver(self, change: Change) -> Receiver:
        from dws.doctor.alerts import control, urls  # imported late, because few runs change an alert

        receiver: Receiver = change.new
        check = partial(urls.checked_url, change.secret, is_heartbeat=receiver.is_heartbeat)
        url = await self._runner.offload(check)
        sealed, public_key = await control.seal_url(self, url), await self.internal.cluster_public_key()
        return replace(
            receiver, shown=urls.masked(url), sealed=sealed, sealed_for=(public_key or b"").decode(),
            digest=change.mark.secret.hex(),
        )  # fmt: skip

    def _entry(self, change: Change) -> AuditEntry:
        """Return the entry that the matching command would write, because an undo reads those."""
        record, subject, target = change.new or change.old, change.section.subject, change.name
        verb = {"add": "add", "change": "set", "remove": "rm", "mark": "declare"}[change.action]
        detail = ", ".join(change.details)
        match record:
            case _ if verb == "declare":
                detail = f"declared by {change.mark.file}"
                subject, target = "apply", f"{subject} {target}"
            case Domain() if change.old is None or record.removed_at or record.target != change.old.target:
                detail = record.target
            case Bucket():
                verb, access = "set" if change.old else "create", PublicAccess.of_policy(record)
                if record.opened_prefixes and not record.public:
                    detail = str(access)
                elif record.public is not None:
                    detail = f"{'public' if record.public else 'private'}, {detail}"
            case AccessKey():
                verb, detail = {"add": "create", "rm": "revoke"}.get(verb, verb), record.grants_text
            case SitePassword():
                verb, target = "rm" if record.removed_at else "set", passwords.shown_prefix(record.prefix)
                is_first = verb == "set" and (record.prefix, record.previews) not in self.config.passwords
                detail = passwords.FIRST_MARK * is_first + password_detail(record.user, record.previews)
        return AuditEntry(self._world.now, self._by, f"{subject} {verb}", target, detail)
