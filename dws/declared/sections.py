"""The sections of a file: how each one turns a table into a record, and a record into a table. No I/O."""

import re
from abc import ABC, abstractmethod
from collections import ChainMap
from collections.abc import Iterable, Mapping
from math import inf
from operator import attrgetter
from typing import Any, ClassVar, Final, Generic, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from dws.access.public_access import PublicAccess
from dws.declared.tables import BadValue, Table, blaming, keys_of, seconds_in, shown, table_of
from dws.protocol.messages import ClusterStatus
from dws.protocol.names import RECEIVER_PAGES
from dws.routing.validation import checked_domain
from dws.sdk.config_calls import domain_prefix
from dws.settings.moments import parse_daily_time
from dws.tenancy import bucket_history, passwords, proxies, validation
from dws.tenancy.bucket_history import HistoryChange, prefix_problem
from dws.tenancy.config import ClusterConfig, passwords_in_force
from dws.tenancy.previews import check_preview_domain
from dws.tenancy.proxies import PLACEHOLDERS, host_and_path, resolved_prefix
from dws.tenancy.records import (
    BY_ADMIN,
    FOREVER,
    ROOT,
    SUSPENDED,
    AccessKey,
    Bucket,
    Domain,
    LockLimits,
    LockSettings,
    Proxy,
    Rule,
    SitePassword,
    check_bucket_size,
    page_of,
)
from dws.tenancy.records.access_keys import Right
from dws.tenancy.records.alerts import Receiver
from dws.tenancy.records.backups import DEFAULT_SCHEDULE, BackupSchedule
from dws.tenancy.records.proxies import HIDDEN
from dws.tenancy.records.registry import removal_time

_R = TypeVar("_R", bound=Struct)
_Texts = tuple[str, ...]
#: The key that names the environment variable with a record's secret.
SECRET_ENV: Final = "secret_env"
#: The keys of a rule whose values a plan and an export do not show.
_RULE_SECRETS: Final = ("passwords", "request_headers")


class World(Struct):
    """What a plan depends on, apart from the file.

    Attributes:
        config: The configuration. Once the domains are planned, it has the domains as they will be.
        env: The environment variables.
    """

    config: ClusterConfig
    status: ClusterStatus
    env: Mapping[str, str]
    now: float


class Section(ABC, Generic[_R]):
    """One top-level key of a file, and the kind of record that its tables declare."""

    key: ClassVar[str]
    subject: ClassVar[str]
    """The `dws` command that manages the records."""
    record_type: type[_R]
    extras: ClassVar[Mapping[str, Any]] = {}
    """The type of each TOML key that has no field in the record."""
    optional: ClassVar[_Texts] = ()
    """The values that stay as they are unless the file sets them, or did so last time."""
    is_named: ClassVar[bool] = True
    """True if each table has a name, as in `[buckets.NAME]`."""
    needs_prune: ClassVar[bool] = False
    needs_secret: ClassVar[bool] = False

    @abstractmethod
    def blank(self, world: World, name: str, values: Table) -> _R:
        """Return a new record that has its identity, and the defaults of all keys."""

    @abstractmethod
    def name_of(self, record: _R) -> str: ...

    @abstractmethod
    def checked(self, world: World, record: _R, old: _R, values: Table) -> _R:
        """Return a valid record. It has the values of its fields already, but not those of the `extras`."""

    def wanted(self, world: World, blank: _R, old: _R, values: Table) -> _R:
        """Return `old` with a table's values. An optional value that the file has dropped is None."""
        names = (it.name for it in keys_of(self.record_type).values())
        given = {it: values.get(it) for it in names if it in values or it not in self.optional}
        filled = {it: getattr(blank, it) if value is None else value for it, value in given.items()}
        return self.checked(world, replace(old, **filled), old, values)

    def table(self, record: _R) -> Table:
        """Return the table that declares a record, without its secrets."""
        return table_of(record)

    def secret(self, world: World, values: Table) -> str:
        """Return the secret that a table stands for, or "" if its variable is not set."""
        return world.env.get(values.get(SECRET_ENV, ""), "").strip()

    def is_in_use(self, world: World, page: str, record: _R) -> bool:
        return not removal_time(record)

    def page_for(self, record: _R, taken: Iterable[str]) -> str:
        return page_of(record)

    def removed(self, world: World, record: _R) -> _R | None:
        """Return what replaces a record that the file no longer declares. None leaves an empty page."""
        return None


class _Domains(Section[Domain]):
    key, subject, record_type, needs_prune = "domains", "domain", Domain, True
    extras: ClassVar = {"previews": bool}

    def blank(self, world: World, name: str, values: Table) -> Domain:
        return Domain(validation.checked_host(name), created_at=world.now)

    def name_of(self, record: Domain) -> str:
        return record.host

    def checked(self, world: World, record: Domain, old: Domain, values: Table) -> Domain:
        host = record.host
        targets = ("prefix" in values) + ("redirect_to" in values) + values.get("previews", False)
        if targets > 1:
            raise BadValue("a domain can have only one of `site`, `redirect_to` and `previews`")
        if values.get("previews"):
            check_preview_domain(host)
        if "prefix" in values:
            with blaming("site"):
                record = replace(record, prefix=domain_prefix(host, record.prefix))
        if "redirect_to" in values:
            with blaming("redirect_to"):
                record = replace(record, redirect_to=validation.checked_redirect(record.redirect_to, host))
        with blaming("certificate"):
            validation.checked_source(record.certificate)
        with blaming("hsts"):
            validation.check_hsts(record.hsts_s or 0)
        rules = tuple(_revealed(index, rule, old) for index, rule in enumerate(record.rules))
        record = replace(record, is_for_proxies=not targets, rules=rules, rule_parts=None)
        record = checked_domain(world.config, record, proxies.host_ids(world.status))
        world.config.domains[host] = record  # so that a later domain cannot take one of its names
        return record if record.target == old.target else replace(record, created_at=world.now)

    def table(self, record: Domain) -> Table:
        table = table_of(record)
        for rule in table.get("rules", ()):
            for key in rule.keys() & _RULE_SECRETS:
                rule[key] = {name: it if it in PLACEHOLDERS else HIDDEN for name, it in rule[key].items()}
        return table | ({"previews": True} if record.is_for_previews else {})

    def removed(self, world: World, record: Domain) -> Domain:
        return replace(record, removed_at=world.now)


def _revealed(index: int, rule: Rule, old: Domain) -> Rule:
    """Return a rule with the stored values that an export has hidden."""
    for key in (it for it in _RULE_SECRETS if HIDDEN in getattr(rule, it).values()):
        matcher = attrgetter("path", "except_paths", "methods", "match_headers")
        stored = ChainMap(*(getattr(it, key) for it in old.rules if matcher(it) == matcher(rule)))
        values = {name: stored.get(name) if it == HIDDEN else it for name, it in getattr(rule, key).items()}
        if None in values.values():
            raise BadValue(f"no stored rule has a value for {HIDDEN}; write the value", "rules", index, key)
        rule = replace(rule, **{key: values})
    return rule


class _Proxies(Section[Proxy]):
    key, subject, record_type = "proxies", "proxy", Proxy
    extras: ClassVar = {
        "upstreams": _Texts, "on": _Texts, "request_headers_env": dict[str, str],
        "request_headers": dict[str, str], "remove_request_headers": _Texts,
        "response_headers": dict[str, str], "remove_response_headers": _Texts,
    }  # fmt: skip

    def blank(self, world: World, name: str, values: Table) -> Proxy:
        return Proxy(*proxies.checked_name(name), created_at=world.now)

    def name_of(self, record: Proxy) -> str:
        return record.name

    def checked(self, world: World, record: Proxy, old: Proxy, values: Table) -> Proxy:
        domain = world.config.domains.get(record.host)
        if not (domain and (domain.prefix or domain.is_for_proxies)):
            raise BadValue(f'a proxy needs a domain that does not redirect; add [domains."{record.host}"]')
        with blaming("upstreams"):
            parsed = proxies.checked_upstreams(values.get("upstreams", ()), record.host)
            on, before = values.get("on", ()), self.table(old)
            # A host that is down cannot be assigned again.
            if ([it.url for it in parsed], sorted(on)) != (before["upstreams"], before.get("on", [])):
                pinned = proxies.pinned(parsed, proxies.host_ids(world.status), on, earlier=old.upstreams)
                record = replace(record, upstreams=pinned)
        # These values are secrets. The review stores new ones.
        request, given = self._headers(values, "request"), request_values(world, values)
        for name in (it for it in request if request[it]):
            if not (old.request_headers.get(name) or name in given):
                raise BadValue(f"the header {name} needs a value; set the variable in `request_headers_env`")
            request[name] = old.request_headers.get(name) or HIDDEN
        sealed = {name: value for name, value in old.sealed_headers.items() if request.get(name)}
        record = replace(record, response_headers=self._headers(values, "response"))
        return proxies.checked_proxy(replace(record, request_headers=request, sealed_headers=sealed))

    def _headers(self, values: Table, side: str) -> dict[str, str | None]:
        hidden = dict.fromkeys(values.get(f"{side}_headers_env", ()), HIDDEN)
        removed = dict.fromkeys(values.get(f"remove_{side}_headers", ()))
        return proxies.checked_headers(values.get(f"{side}_headers", {}) | hidden | removed)

    def secret(self, world: World, values: Table) -> str:
        return "\n".join(f"{name}: {value}" for name, value in sorted(request_values(world, values).items()))

    def table(self, record: Proxy) -> Table:
        urls = list(dict.fromkeys(it.url for it in record.upstreams))
        on = sorted({it.host_name for it in record.upstreams})
        table: Table = {"on": on if all(on) and len(on) * len(urls) == len(record.upstreams) else []}
        request = {name: value and HIDDEN for name, value in record.request_headers.items()}
        for side, rules in (("request", request), ("response", record.response_headers)):
            table[f"{side}_headers"] = {name: value for name, value in rules.items() if value is not None}
            table[f"remove_{side}_headers"] = [name for name, value in rules.items() if value is None]
        return {"upstreams": urls} | {key: value for key, value in table.items() if value} | table_of(record)

    def removed(self, world: World, record: Proxy) -> Proxy:
        return record.removed(world.now)


def request_values(world: World, values: Table) -> dict[str, str | None]:
    """Return those request headers of a proxy whose values the file or a variable provides."""
    given = {name: it for name, it in values.get("request_headers", {}).items() if it != HIDDEN}
    variables = ((name, world.env.get(it)) for name, it in values.get("request_headers_env", {}).items())
    return proxies.checked_headers(given | {name: it.strip() for name, it in variables if it})


class _Buckets(Section[Bucket]):
    key, subject, record_type = "buckets", "bucket", Bucket
    extras: ClassVar = {"object_lock": bool, "retention": str, "allow_compliance": bool, "max_retention": str}
    # S3 clients set most of these for their own buckets. The defaults of the others depend on the cluster.
    optional = ("history_s", "versioning", "lifecycle", "is_site", "cors", "tags", *extras)

    def blank(self, world: World, name: str, values: Table) -> Bucket:
        name = validation.checked_bucket(name)
        return Bucket(name, created_at=world.now, creator=BY_ADMIN, is_site=name == ROOT or None)

    def name_of(self, record: Bucket) -> str:
        return record.name

    def checked(self, world: World, record: Bucket, old: Bucket, values: Table) -> Bucket:
        if record.name == ROOT and not record.is_site:
            raise BadValue("/ is always a site; remove this key", "site")
        for index, rule in enumerate(record.cors):
            with blaming("cors", index):
                validation.check_cors(rule)
        for key in ("public_prefixes", "listable_prefixes", "public_patterns"):
            for prefix in set(getattr(record, key)).difference(getattr(old, key)):
                if problem := prefix_problem(prefix.replace("*", "x") if "patterns" in key else prefix):
                    raise BadValue(f"{prefix[:80]!r} {problem}; write it like images/", key)
        if record.public is None and old.public is not None:
            record = replace(record, public=False)
        if (record.public, PublicAccess.of_policy(record)) != (old.public, PublicAccess.of_policy(old)):
            record = replace(record, policy="")
        if record.is_site is None and record.name in world.config.domains_by_folder:
            record = replace(record, is_site=True)
        record = self._with_history(world, record, old, values)
        check_bucket_size(record, "the bucket's settings are too large")
        return record

    def _with_history(self, world: World, record: Bucket, old: Bucket, values: Table) -> Bucket:
        lock = old.object_lock or (LockSettings() if values.get("object_lock") else None)
        if old.object_lock and values.get("object_lock") is False:
            raise BadValue("Object Lock cannot be turned off; remove `retention` instead", "object_lock")
        if values.get("retention") and not lock:
            raise BadValue("a retention needs Object Lock; add object_lock = true", "retention")
        with blaming("retention"):
            if lock and "retention" in values:
                lock = bucket_history.parse_retention(values["retention"] or "off")
        limits = old.lock_limits or LockLimits()
        if "allow_compliance" in values:
            limits = replace(limits, allows_compliance=values["allow_compliance"])
        if "max_retention" in values:
            with blaming("max_retention"):
                limits = replace(limits, retention_max_s=seconds_in(values["max_retention"] or "off", ""))
        # Versioning can only be suspended, and not even that under Object Lock.
        versioning = record.versioning or (old.versioning if lock else old.versioning and SUSPENDED)
        new, names = replace(record, versioning=versioning, object_lock=lock), HistoryChange.__struct_fields__
        changes = {it: getattr(new, it) for it in names if getattr(new, it, None) != getattr(old, it, None)}
        if changes.get("history_s") == FOREVER:
            changes["history_s"] = inf
        if limits != (old.lock_limits or LockLimits()):
            record = replace(record, lock_limits=limits)
            changes["retention_max_s"] = limits.retention_max_s
        record = replace(record, versioning=old.versioning, lifecycle=old.lifecycle)
        return bucket_history.changed(record, HistoryChange(**changes), world.config.buckets, world.now)

    def table(self, record: Bucket) -> Table:
        table, lock, limits = table_of(record), record.object_lock, record.lock_limits or LockLimits()
        period = lock and (f"{lock.years}y" if lock.years else shown("_s", lock.retain_s))
        table |= {
            "site": None if record.name == ROOT else record.is_site, "object_lock": lock and True,
            "retention": f"{lock.mode}:{period}" if lock and lock.mode else None,
            "allow_compliance": limits.allows_compliance,
            "max_retention": shown("_s", limits.retention_max_s) if limits.retention_max_s else None,
        }  # fmt: skip
        return {key: value for key, value in table.items() if value is not None}

    def removed(self, world: World, record: Bucket) -> Bucket:
        """Return a bucket that keeps its files and history, but is private and expires nothing."""
        return replace(record.with_visibility(False), lifecycle=(), quota_bytes=0, cors=())


class _Keys(Section[AccessKey]):
    key, subject, record_type, needs_prune, needs_secret = "keys", "access-key", AccessKey, True, True
    extras: ClassVar = {SECRET_ENV: str, "no_delete": bool, "no_list": bool, "allow_delete": _Texts}
    optional = ("expires_at",)

    def blank(self, world: World, name: str, values: Table) -> AccessKey:
        name = validation.checked_key_name(name)
        return AccessKey(name, name if len(name) > 2 else f"{name}-key", created_at=world.now)

    def name_of(self, record: AccessKey) -> str:
        return record.name

    def checked(self, world: World, record: AccessKey, old: AccessKey, values: Table) -> AccessKey:
        # An existing key keeps its id, and a time in the file has no fraction.
        expires_at = old.expires_at if int(old.expires_at) == int(record.expires_at) else record.expires_at
        record = replace(record, id=values.get("id", old.id), expires_at=expires_at)
        validation.check_credentials(record.id, self.secret(world, values) or "unchanged")
        grants = {it: getattr(record, it) for it in (*record.grants, "admin", "domains", "upstreams")}
        return validation.with_grants(
            record, **grants, no_delete=values.get("no_delete", False), no_list=values.get("no_list", False),
            allow_delete=values.get("allow_delete", ()),
        )  # fmt: skip

    def table(self, record: AccessKey) -> Table:
        table, withheld = table_of(record), {it.rights: it.except_in for it in record.withheld}
        if (Right.LIST,) in withheld:
            table["no_list"] = True
        if (exceptions := withheld.get((Right.DELETE,))) is not None:
            table |= {"no_delete": True} | ({"allow_delete": list(exceptions)} if exceptions else {})
        return table

    def removed(self, world: World, record: AccessKey) -> AccessKey:
        return replace(record, sealed_secret=b"", revoked_at=world.now)


class _Passwords(Section[SitePassword]):
    key, subject, record_type, is_named, needs_secret = "passwords", "password", SitePassword, False, True
    extras: ClassVar = {"path": str, "hash": str, SECRET_ENV: str}

    def blank(self, world: World, name: str, values: Table) -> SitePassword:
        if not {"path", "user"} <= values.keys():
            raise BadValue('a password needs a `path`, such as "/shop/admin/", and a `user`')
        with blaming("path"):
            prefix = resolved_prefix(world.config, values["path"])
        host = host_and_path(values["path"])[0]
        if prefix.startswith(f"/{host}/") and not world.config.domain_of(host):
            raise BadValue(f"{host} is no domain; correct the name, or start a folder with a slash", "path")
        if values.get("previews") and not passwords.is_folder_prefix(prefix):
            raise BadValue("a proxy has no previews; remove this key", "previews")
        return SitePassword(prefix, passwords.checked_user(values["user"]), values.get("previews", False))

    def name_of(self, record: SitePassword) -> str:
        return f"{passwords.shown_prefix(record.prefix)} for {record.user}" + " (previews)" * record.previews

    def checked(self, world: World, record: SitePassword, old: SitePassword, values: Table) -> SitePassword:
        if "hash" in values and SECRET_ENV in values:
            raise BadValue(f"give either a hash or `{SECRET_ENV}`, but not both", "hash")
        if secret := self.secret(world, values):
            passwords.checked_password(secret)
        if "hash" not in values:
            return old
        with blaming("hash"):
            return passwords.with_hash(old, passwords.checked_hash(values["hash"], old.user))

    def table(self, record: SitePassword) -> Table:
        return {"path": passwords.shown_prefix(record.prefix)} | table_of(record)

    def is_in_use(self, world: World, page: str, record: SitePassword) -> bool:
        return any(passwords_in_force([record], world.config.buckets))

    def removed(self, world: World, record: SitePassword) -> SitePassword:
        return SitePassword(record.prefix, record.user, record.previews, removed_at=world.now)


class _Alerts(Section[Receiver]):
    key, subject, record_type, needs_secret = "alerts", "alert", Receiver, True
    extras: ClassVar = {SECRET_ENV: str}

    def blank(self, world: World, name: str, values: Table) -> Receiver:
        if not re.fullmatch(r"[a-z0-9][a-z0-9_-]{0,39}", name):
            raise BadValue("the name of an alert must have up to 40 lowercase letters, digits, - and _")
        return Receiver(name, "", b"", cluster=world.status.cluster, added_at=world.now)

    def name_of(self, record: Receiver) -> str:
        return record.id

    def checked(self, world: World, record: Receiver, old: Receiver, values: Table) -> Receiver:
        if record.is_heartbeat != old.is_heartbeat and not self.secret(world, values):
            raise BadValue(f"this change needs the URL; set the variable in `{SECRET_ENV}`", "heartbeat")
        return record

    def is_in_use(self, world: World, page: str, record: Receiver) -> bool:
        return record.cluster == world.status.cluster and page in RECEIVER_PAGES

    def page_for(self, record: Receiver, taken: Iterable[str]) -> str:
        if not (free := set(RECEIVER_PAGES).difference(taken)):
            raise BadValue(f"too many receivers of alerts (limit: {len(RECEIVER_PAGES)}); remove one first")
        return min(free)


class _Backup(Section[BackupSchedule]):
    key, subject, record_type = "backup", "backup-schedule", BackupSchedule
    is_named, needs_prune = False, True
    extras: ClassVar = {"at": str, "with_versions": bool}

    def blank(self, world: World, name: str, values: Table) -> BackupSchedule:
        return replace(DEFAULT_SCHEDULE, set_at=world.now, cluster=world.status.cluster)

    def name_of(self, record: BackupSchedule) -> str:
        return "daily"

    def checked(
        self, world: World, record: BackupSchedule, old: BackupSchedule, values: Table
    ) -> BackupSchedule:
        from dws.backup.stores.s3_access import S3Location  # imported late, because most files have no backup

        with blaming("target"):
            record = replace(record, target=str(S3Location.parse(record.target)))
        for key, least in (("keep_daily", 1), ("keep_weekly", 0), ("keep_monthly", 0)):
            if not least <= getattr(record, key) <= 10_000:
                raise BadValue(f"expected {least} to 10,000 backups, got {getattr(record, key)}", key)
        with blaming("at"):
            at = parse_daily_time(values.get("at", str(DEFAULT_SCHEDULE.at)), world.now)
        if (has_versions := values.get("with_versions", True)) != old.has_versions:
            record = replace(record, with_versions=has_versions, without_versions=not has_versions)
        # The offset of a time zone changes with the seasons.
        return record if str(at) == str(old.at) else replace(record, at=at)

    def table(self, record: BackupSchedule) -> Table:
        return table_of(record) | {"at": str(record.at), "with_versions": record.has_versions}

    def is_in_use(self, world: World, page: str, record: BackupSchedule) -> bool:
        return record.cluster == world.status.cluster


#: The domains come first, because the other sections depend on them.
SECTIONS: Final[dict[str, Section[Any]]] = {
    it.key: it for it in (_Domains(), _Proxies(), _Buckets(), _Keys(), _Passwords(), _Alerts(), _Backup())
}
