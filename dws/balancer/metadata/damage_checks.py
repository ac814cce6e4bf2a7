"""Reads the rows that a write depends on before it is decided, so that damage only makes that write fail.

A balancer that cannot apply a durable decision has to stop. Most of these rows stay cached for the commit.
"""

from collections.abc import Iterable

from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.expiry_index import expiring_key
from dws.balancer.metadata.tenants import charged_folder
from dws.protocol.names import RESERVED_PREFIX
from dws.stores.interface import Decision
from dws.tenancy.records import bucket_named_by


def check_pages(catalog: Catalog, names: Iterable[str]) -> None:
    """Raise DamagedCatalog if a row is damaged that any write to one of these pages needs."""
    tenants = catalog.tenants
    for name in names:
        if entry := catalog.current.get(name):
            catalog.groups.subgroup_of(name, entry.version)
            if entry.expires:
                catalog.tables.get(expiring_key(name))
        if tenants.has_history(name) and not tenants.policy_of_page(name).is_tracked:
            next(catalog.history.newest_first(name), None)
        if name.startswith(RESERVED_PREFIX) and (folder := charged_folder(name) or bucket_named_by(name)):
            tenants.usage_of(folder)


def check_kept_versions(catalog: Catalog, decision: Decision) -> None:
    """Raise DamagedCatalog if a row of a kept version that a planned decision changes is damaged."""
    for name, change in decision.page_changes():
        for version in (*change.purged, *[it.version for it in change.revisions]):
            if version not in (decision.version, change.kept) and catalog.key_of(name, version):
                catalog.groups.subgroup_of(name, version)
