"""A snapshot of the cluster's configuration: its buckets and keys, and where each host name leads."""

from collections.abc import Iterable, Iterator, Mapping
from copy import copy
from functools import cached_property
from itertools import dropwhile
from math import inf
from typing import Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from dws.protocol.messages import Record
from dws.protocol.names import RESERVED_PREFIX, is_below
from dws.tenancy.records import (
    ROOT,
    AccessKey,
    AppGroups,
    Bucket,
    Domain,
    HostCertificate,
    Proxy,
    Setting,
    SitePassword,
    bucket_page,
    checksum_of,
    page_of,
    setting_of,
)
from dws.tenancy.records.certificates import AccountBinding, DnsProvider
from dws.tenancy.records.domains import joined_domain
from dws.tenancy.records.marks import mark_in
from dws.tenancy.records.registry import removal_time, required_prefixes

DEFAULTS: Final = Bucket(ROOT)
#: In the balancer's list of private prefixes, those after this one are closed to credentials too.
UNCONFIRMED: Final = f"{RESERVED_PREFIX}unconfirmed/"

_Setting = TypeVar("_Setting", bound=Setting)


def top_folder(name: str) -> str:
    """Return the first segment of a page name or prefix: `shop` for `/shop/a.html`, `/shop/` and `/shop`."""
    return name[1:].partition("/")[0]


def is_in_site(buckets: Mapping[str, Bucket], name: str) -> bool:
    """Return True if a stored `_headers` or `_redirects` file takes effect under this page name."""
    return bool(buckets.get(top_folder(name), DEFAULTS).is_site)


def quota_of(buckets: Mapping[str, Bucket], folder: str) -> int:
    """Return the size limit of a top-level folder in bytes, or 0 if it has none."""
    return buckets.get(folder, DEFAULTS).quota_bytes or buckets.get(ROOT, DEFAULTS).quota_bytes


def wildcard_for(host: str) -> str:
    """Return the wildcard name that covers a host name: `*.example.org` for `shop.example.org`."""
    return f"*.{host.partition('.')[2]}"


def passwords_in_force(
    passwords: Iterable[SitePassword], buckets: Mapping[str, Bucket]
) -> Iterator[SitePassword]:
    """Yield the passwords that currently apply.

    The passwords of a removed bucket deny all access, and stop applying once a new bucket takes its name.
    """
    for password in passwords:
        bucket = buckets.get(top_folder(password.prefix), DEFAULTS)
        if not (password.removed_at or 0 < password.set_at < bucket.name_reused_at):
            yield replace(password, scrypt=b"") if password.set_at < bucket.grants_since else password


class PasswordSetting(Struct, eq=False):
    """The users who may read the pages below a prefix, by name."""

    prefix: str
    users: dict[str, SitePassword] = {}


class ClusterConfig:
    """The decoded records of a cluster, with the indexes that requests need. Treat it as immutable.

    Args:
        records: The pages below CONFIG_PREFIX.
        private: The prefixes of the balancer's `private` setting.
        has_keys: If True, `/` is private unless its record says otherwise.
        earlier: A configuration of the same cluster, whose unchanged records need not be decoded again.
    """

    def __init__(
        self, records: Iterable[Record] = (), private: Iterable[str] = (), *, has_keys: bool = False,
        earlier: "ClusterConfig | None" = None,
    ) -> None:  # fmt: skip
        self.private = tuple(private)
        self.unconfirmed = tuple(dropwhile(lambda it: it != UNCONFIRMED, self.private))[1:]
        """The folders that nobody has confirmed since a recovery of the catalog."""
        self.checksum = 0
        self.records: dict[str, Setting] = {}
        """The readable records by page name, including those that mark a removal."""
        self.withheld: dict[str, str] = {}
        """The prefixes that are not served, each with the page of the required record that is unreadable."""
        self.declared_by: dict[str, str] = {}
        """The name of the file of `dws apply` that declares a record in use, by the record's page."""
        self.decoded: dict[str, tuple[int, int, Setting | None, str]] = {}
        """The version, the checksum, the record and the declaring file of each page."""
        for record in records:
            name, version = record.name, record.version
            if (decoded := earlier.decoded.get(name) if earlier else None) is None or decoded[0] != version:
                decoded = version, checksum_of(name, version), setting_of(record), mark_in(record.extra).file
            _, checksum, setting, file = self.decoded[name] = decoded
            if file and not removal_time(setting):
                self.declared_by[name] = file
            self.checksum ^= checksum
            if setting is None:
                self.withheld |= dict.fromkeys(required_prefixes(record.extra), name)
            else:
                self.records[name] = setting
        self.buckets = {it.name: it for it in self._all(Bucket)}
        self.bucket_versions = {name: self.decoded[bucket_page(name)][0] for name in self.buckets}
        """The versions of the pages that store `buckets`."""
        if has_keys and (root := self.buckets.get(ROOT, DEFAULTS)).public is None:
            self.buckets[ROOT] = replace(root, public=False, closed_at=inf)
        self.keys = {it.id: it for it in (*self._all(AccessKey), *self.in_use(AccessKey))}
        """The access keys by id. A revoked key is listed unless a valid one has taken over its id."""
        for domain in (it for it in self.in_use(Domain) if it.rule_parts):
            self.records[page_of(domain)] = joined_domain(domain, self.records)
        self.domains = {it.host: it for it in self.in_use(Domain)}
        self.proxies: dict[str, list[Proxy]] = {}
        """The proxies in force by the name of their domain, the longest path first."""
        for proxy in sorted(self.in_use(Proxy), key=lambda it: -len(it.path)):
            if (owner := self.domains.get(proxy.host)) and (owner.prefix or owner.is_for_proxies):
                self.proxies.setdefault(proxy.host, []).append(proxy)
        self.app_groups = {it.prefix: it for it in self.in_use(AppGroups) if it.groups}
        """The apps that have groups, by URL prefix."""
        self.passwords: dict[tuple[str, bool], PasswordSetting] = {}
        """The site passwords, by their prefix and by whether they are only for previews."""
        for it in passwords_in_force(self._all(SitePassword), self.buckets):
            scope = (it.prefix, it.previews)
            self.passwords.setdefault(scope, PasswordSetting(it.prefix)).users[it.user] = it
        self.certificates = {
            it.host: it for it in self.in_use(HostCertificate)
            if it.host in self.domains_by_name or not it.for_domain
        }  # fmt: skip
        """The certificates in use. That of a removed domain is used again if the domain is added again."""
        self.dns_providers = {it.domain: it for it in self.in_use(DnsProvider)}
        self.binding = next(iter(self.in_use(AccountBinding)), None)
        has_private_bucket = any(it.public is False for it in self.buckets.values())
        self.has_private = bool(self.private or self.withheld or has_private_bucket)

    def changed(self, **indexes: object) -> "ClusterConfig":
        """Return a copy with other indexes, such as `domains`, for the review of a change."""
        after = copy(self)
        vars(after).pop("domains_by_folder", None)
        vars(after).pop("domains_by_name", None)
        vars(after).update(indexes)
        return after

    def in_use(self, record_type: type[_Setting]) -> list[_Setting]:
        """Return the records of one type, except those that are removed or revoked."""
        return [it for it in self._all(record_type) if not removal_time(it)]

    def _all(self, record_type: type[_Setting]) -> list[_Setting]:
        return [it for it in self.records.values() if type(it) is record_type]

    def withheld_by(self, name: str) -> str:
        """Return the page of an unreadable record that could cover a page or folder, or ""."""
        return next((page for prefix, page in self.withheld.items() if is_below(name, prefix)), "")

    @cached_property
    def domains_by_folder(self) -> dict[str, list[Domain]]:
        """The domains that serve pages, by the top-level folder of their prefix. That of `/` is ""."""
        found: dict[str, list[Domain]] = {}
        for domain in self.domains.values():
            if domain.prefix:
                found.setdefault(top_folder(domain.prefix), []).append(domain)
        return found

    @cached_property
    def domains_by_name(self) -> dict[str, Domain]:
        """The domains by their host names and by their aliases."""
        return {alias: it for it in self.domains.values() for alias in it.aliases} | self.domains

    @cached_property
    def preview_domain(self) -> Domain | None:
        """The newest preview domain, which links use. Earlier ones keep serving the same previews."""
        domains = (it for it in self.domains.values() if it.is_for_previews)
        return max(domains, key=lambda it: it.created_at, default=None)

    def bucket(self, name: str) -> Bucket | None:
        """Return the settings of a bucket, or None if it has none or was removed."""
        bucket = self.buckets.get(name)
        return None if bucket is None or bucket.removed_at else bucket

    def key_name(self, key_id: str) -> str:
        """Return the name of the access key with this ID, even of a revoked one, or "" if there is none."""
        key = self.keys.get(key_id)
        return key.name if key else ""

    def domain_of(self, host: str) -> Domain | None:
        """Return the domain for a normalized host name. An exact name takes precedence over a wildcard."""
        return self.domains_by_name.get(host) or self.domains_by_name.get(wildcard_for(host))

    def dns_provider_of(self, host: str) -> DnsProvider | None:
        """Return the DNS provider of the longest domain that is a normalized host name or is above it."""
        while host and host not in self.dns_providers:
            host = host.partition(".")[2]
        return self.dns_providers.get(host)
