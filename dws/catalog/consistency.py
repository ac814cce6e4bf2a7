"""Checks a catalog's indexes and totals against its entries. This reads everything, so only tests use it."""

from collections import Counter

from dws.catalog import layout
from dws.catalog.catalog import Catalog
from dws.catalog.entries import name_in
from dws.catalog.placement_groups import decode_counts
from dws.catalog.tables import scan
from dws.protocol.limits import MANIFEST_BUCKETS
from dws.protocol.names import MASK_64, bucket_of, page_key, record_hash

_COUNTERS = (
    "pages",
    "size_bytes",
    "files",
    "file_bytes",
    "kept_versions",
    "kept_bytes",
    "release_bytes",
    "parts_bytes",
    "revisions",
    "inherited",
    "entries_sum",
)


def check_catalog(catalog: Catalog) -> None:
    """Assert that a catalog is consistent."""
    catalog.groups.flush()
    _check_indexes(catalog, Catalog(catalog.entries()))
    _check_groups(catalog)
    _check_inventories(catalog)


def _check_indexes(catalog: Catalog, fresh: Catalog) -> None:
    for each in (catalog, fresh):
        each.tenants.folders.flush()
    compared = [layout.PAGES, layout.HISTORY, layout.RANKS, layout.LISTED, layout.NULLS, layout.DROPPED]
    compared += [layout.SITES, layout.CONFIRMATIONS, layout.FORMER_IDS]
    for table in compared if catalog.totals.recounts else [*compared, layout.FOLDERS]:
        assert list(scan(catalog.tables, table)) == list(scan(fresh.tables, table)), table
    assert (
        dict(scan(catalog.tables, layout.EXPIRING)).keys() == dict(scan(fresh.tables, layout.EXPIRING)).keys()
    )
    due = [sorted(name for _, name in scan(it.tables, layout.DUE)) for it in (catalog, fresh)]
    assert due[0] == due[1]
    assert all(getattr(catalog.totals, it) == getattr(fresh.totals, it) for it in _COUNTERS)
    settings = [
        (it.reservations, it.tenants.buckets, it.tenants.tracked, it.tenants.checksum, it.tenants.config)
        for it in (catalog, fresh)
    ]
    assert settings[0] == settings[1]
    assert all(catalog.tenants.policy_of(it) == fresh.tenants.policy_of(it) for it in fresh.tenants.buckets)
    for name, entry in catalog.current.scan():
        assert catalog.current.get(name) == entry and catalog.history.get(name, entry.version) is None


def _check_groups(catalog: Catalog) -> None:
    counts: dict[bytes, Counter[int]] = {}
    keys: list[str] = []
    for key, group in catalog.groups.items():
        assert list(key.holders) == sorted(set(key.holders) & catalog.inventories.keys())
        assert group.pages == sum(it.pages for it in group.subgroups) > 0
        assert group.size_bytes == sum(it.size_bytes for it in group.subgroups)
        for subgroup in group.subgroups:
            members = list(catalog.groups.members_of(subgroup))
            assert (subgroup.pages, subgroup.size_bytes) == (len(members), sum(it.size for it in members))
            for member in members:
                entry = catalog.pages[member.key]
                assert (entry.version, entry.size) == (member.version, member.size)
                assert (entry.copies, entry.holders) == (max(0, key.copies), key.holders)
                counts.setdefault(layout.version_key(entry.version), Counter())[subgroup.number] += 1
                keys.append(member.key)
    assert sorted(keys) == sorted(catalog.pages) and len(keys) == len(
        list(scan(catalog.tables, layout.MEMBERS))
    )
    assert counts == {key[1:]: decode_counts(raw) for key, raw in scan(catalog.tables, layout.VERSIONS)}


def _check_inventories(catalog: Catalog) -> None:
    replicas: dict[int, set[tuple[str, int]]] = {server: set() for server in catalog.inventories}
    for key, entry in catalog.pages.items():
        for server in entry.holders:
            replicas[server].add((name_in(key), entry.version))
    for server, inventory in catalog.inventories.items():
        strays, sums = set(inventory.strays), [0] * MANIFEST_BUCKETS
        assert replicas[server].isdisjoint(strays | inventory.disowned) and len(strays) == len(
            inventory.strays
        )
        for name, version in replicas[server] | strays:
            sums[bucket_of(version)] = (
                sums[bucket_of(version)] + record_hash(page_key(name), version)
            ) & MASK_64
        assert (inventory.sums, inventory.count) == (sums, len(replicas[server]) + len(strays))
