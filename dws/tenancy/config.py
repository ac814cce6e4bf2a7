"""A snapshot of the cluster's configuration: its buckets and keys, and where each host name leads."""

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.protocol.messages import Record
from dws.tenancy.records import (
    ROOT,
    AccessKey,
    AppGroups,
    Bucket,
    Domain,
    HostCertificate,
    SitePassword,
    checksum_of,
    setting_of,
)

DEFAULTS: Final = Bucket(ROOT)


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
    """The buckets, access keys, domains, certificates and passwords of a cluster. Treat it as immutable.

    Args:
        records: The pages below CONFIG_PREFIX.
        private: The prefixes of the balancer's `private` setting.
    """

    def __init__(self, records: Iterable[Record] = (), private: Iterable[str] = ()) -> None:
        self.private = tuple(private)
        self.checksum = 0
        self.buckets: dict[str, Bucket] = {}
        self.bucket_versions: dict[str, int] = {}
        """The versions of the pages that store `buckets`."""
        self.keys: dict[str, AccessKey] = {}
        """The access keys by id. A revoked key is listed unless a valid one has taken over its id."""
        self.domains: dict[str, Domain] = {}
        self.app_groups: dict[str, AppGroups] = {}
        """The apps that have groups, by URL prefix."""
        self.passwords: dict[tuple[str, bool], PasswordSetting] = {}
        """The site passwords, by their prefix and by whether they are only for previews."""
        passwords: list[SitePassword] = []
        certificates: list[HostCertificate] = []
        for record in records:
            self.checksum ^= checksum_of(record.name, record.version)
            setting = setting_of(record)
            if isinstance(setting, Bucket):
                self.buckets[setting.name], self.bucket_versions[setting.name] = setting, record.version
            elif isinstance(setting, AccessKey) and not (setting.revoked_at and setting.id in self.keys):
                self.keys[setting.id] = setting
            elif isinstance(setting, Domain) and not setting.removed_at:
                self.domains[setting.host] = setting
            elif isinstance(setting, HostCertificate) and not setting.removed_at:
                certificates.append(setting)
            elif isinstance(setting, AppGroups) and setting.groups:
                self.app_groups[setting.prefix] = setting
            elif isinstance(setting, SitePassword):
                passwords.append(setting)
        for it in passwords_in_force(passwords, self.buckets):
            scope = (it.prefix, it.previews)
            self.passwords.setdefault(scope, PasswordSetting(it.prefix)).users[it.user] = it
        self.certificates = {
            it.host: it for it in certificates if it.host in self.domains or not it.for_domain
        }
        """The certificates in use. That of a removed domain is used again if the domain is added again."""
        self.has_private = bool(self.private) or any(it.public is False for it in self.buckets.values())

    @cached_property
    def domains_by_folder(self) -> dict[str, list[Domain]]:
        """The domains that serve pages, by the top-level folder of their prefix. That of `/` is ""."""
        found: dict[str, list[Domain]] = {}
        for domain in self.domains.values():
            if domain.prefix:
                found.setdefault(top_folder(domain.prefix), []).append(domain)
        return found

    @cached_property
    def preview_domain(self) -> Domain | None:
        """The newest preview domain, which links use. Earlier ones keep serving the same previews."""
        domains = (it for it in self.domains.values() if it.is_for_previews)
        return max(domains, key=lambda it: it.created_at, default=None)

    def bucket(self, name: str) -> Bucket | None:
        """Return the settings of a bucket, or None if it has none or was removed."""
        bucket = self.buckets.get(name)
        return None if bucket is None or bucket.removed_at else bucket

    def domain_of(self, host: str) -> Domain | None:
        """Return the domain for a normalized host name. An exact name takes precedence over a wildcard."""
        return self.domains.get(host) or self.domains.get(wildcard_for(host))
