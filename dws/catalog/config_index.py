"""The catalog's index of which configuration records are in use, and which only mark a removal."""

from typing import cast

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
from dws.tenancy.records.kind import KINDS_BY_TYPE
from dws.tenancy.records.registry import record_kind, removal_time
from dws.tenancy.removals import REMOVALS_KEPT

_Tables = dict[type[Setting], dict[str, Setting]]


class ConfigIndex(Struct):
    """An index of the records by their page names.

    Attributes:
        removals: The time of each removal that can be forgotten.
        domain_of: The domain of each certificate that is used only while that domain exists.
        keys: The access keys that are not revoked, by their own names.
        by_type: The readable records, except those in `removals`. Three of its tables also have typed fields.
    """

    in_use: set[str] = set()
    removals: dict[str, float] = {}
    domain_of: dict[str, str] = {}
    app_groups: dict[str, AppGroups] = {}
    passwords: dict[str, SitePassword] = {}
    keys: dict[str, AccessKey] = {}
    domains: dict[str, Domain] = {}
    by_type: _Tables = {}

    def __post_init__(self) -> None:
        typed = {AppGroups: self.app_groups, SitePassword: self.passwords, Domain: self.domains}
        self.by_type = {record_type: {} for record_type in KINDS_BY_TYPE} | cast(_Tables, typed)

    def add(self, name: str, setting: Setting | None) -> None:
        if (removed_at := removal_time(setting)) and not protects_pages(name):
            self.removals[name] = removed_at
            return
        if not removed_at:
            self.in_use.add(name)
        if setting is not None:
            self.by_type[type(setting)][name] = setting
        if isinstance(setting, HostCertificate) and setting.for_domain:
            self.domain_of[name] = DOMAINS + setting.host
        elif isinstance(setting, AccessKey):
            self.keys[setting.name] = setting

    def remove(self, name: str) -> None:
        self.in_use.discard(name)
        self.removals.pop(name, None)
        self.domain_of.pop(name, None)
        self.keys.pop(name.removeprefix(KEYS), None)
        if record_type := record_kind(name).record_type:
            self.by_type[record_type].pop(name, None)

    @property
    def excess_removals(self) -> int:
        """The number of removals that are due to be forgotten."""
        return max(0, len(self.removals) - REMOVALS_KEPT)

    def count(self) -> int:
        """Return the number of records that count towards the cluster's limit."""
        unused_certificates = sum(map(self.removals.__contains__, self.domain_of.values()))
        return len(self.in_use) - unused_certificates + self.excess_removals
