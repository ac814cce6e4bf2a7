"""The catalog's index of which configuration records are in use, and which only mark a removal."""

from msgspec import Struct

from dws.tenancy.records import (
    DOMAINS,
    KEYS,
    AccessKey,
    AppGroups,
    Domain,
    HostCertificate,
    Setting,
    SitePassword,
    protects_pages,
)
from dws.tenancy.removals import REMOVALS_KEPT, removal_time


class ConfigIndex(Struct):
    """All names are page names, except in `keys`.

    Attributes:
        removals: The time of removal of each key, domain and certificate.
        domain_of: The domain of each certificate that is used only while that domain exists.
        app_groups: The records of the apps that have groups.
        passwords: The records of site passwords, including the removed ones.
        keys: The access keys that are not revoked, by their own names.
        domains: The domains in use.
    """

    in_use: set[str] = set()
    removals: dict[str, float] = {}
    domain_of: dict[str, str] = {}
    app_groups: dict[str, AppGroups] = {}
    passwords: dict[str, SitePassword] = {}
    keys: dict[str, AccessKey] = {}
    domains: dict[str, Domain] = {}

    def add(self, name: str, setting: Setting | None) -> None:
        if isinstance(setting, SitePassword):
            self.passwords[name] = setting
        if not (removed_at := removal_time(setting)):
            self.in_use.add(name)
            if isinstance(setting, HostCertificate) and setting.for_domain:
                self.domain_of[name] = DOMAINS + setting.host
            elif isinstance(setting, AppGroups):
                self.app_groups[name] = setting
            elif isinstance(setting, AccessKey):
                self.keys[setting.name] = setting
            elif isinstance(setting, Domain):
                self.domains[name] = setting
        elif not protects_pages(name):
            self.removals[name] = removed_at

    def remove(self, name: str) -> None:
        self.in_use.discard(name)
        self.removals.pop(name, None)
        self.domain_of.pop(name, None)
        self.app_groups.pop(name, None)
        self.passwords.pop(name, None)
        self.keys.pop(name.removeprefix(KEYS), None)
        self.domains.pop(name, None)

    @property
    def excess_removals(self) -> int:
        """The number of removals that are due to be forgotten."""
        return max(0, len(self.removals) - REMOVALS_KEPT)

    def count(self) -> int:
        """Return the number of records that count towards the cluster's limit."""
        unused_certificates = sum(map(self.removals.__contains__, self.domain_of.values()))
        return len(self.in_use) - unused_certificates + self.excess_removals
