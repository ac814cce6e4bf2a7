"""The catalog's index of which configuration records are in use, and which only mark a removal."""

from collections.abc import Mapping
from typing import TypeVar, cast

from msgspec import Struct, field

from dws.tenancy.records import (
    DOMAINS,
    HostCertificate,
    Setting,
    protects_pages,
)
from dws.tenancy.records.kind import KINDS_BY_TYPE
from dws.tenancy.records.registry import record_kind, removal_time
from dws.tenancy.removals import REMOVALS_KEPT

_Setting = TypeVar("_Setting", bound=Setting)


class ConfigIndex(Struct):
    """An index of the records by their page names.

    Attributes:
        removals: The time of each removal that can be forgotten.
        domain_of: The domain of each certificate that is used only while that domain exists.
        by_type: The readable records, except those in `removals`.
    """

    in_use: set[str] = set()
    removals: dict[str, float] = {}
    domain_of: dict[str, str] = {}
    by_type: dict[type[Setting], dict[str, Setting]] = field(
        default_factory=lambda: {record_type: {} for record_type in KINDS_BY_TYPE}
    )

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

    def remove(self, name: str) -> None:
        self.in_use.discard(name)
        self.removals.pop(name, None)
        self.domain_of.pop(name, None)
        if record_type := record_kind(name).record_type:
            self.by_type[record_type].pop(name, None)

    def of(self, record_type: type[_Setting]) -> Mapping[str, _Setting]:
        """Return the records of one type. The mapping follows later changes."""
        return cast(Mapping[str, _Setting], self.by_type[record_type])

    @property
    def excess_removals(self) -> int:
        """The number of removals that are due to be forgotten."""
        return max(0, len(self.removals) - REMOVALS_KEPT)

    def count(self) -> int:
        """Return the number of records that count towards the cluster's limit."""
        unused_certificates = sum(map(self.removals.__contains__, self.domain_of.values()))
        return len(self.in_use) - unused_certificates + self.excess_removals
