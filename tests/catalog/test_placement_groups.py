"""Placement groups that consist of several subgroups. test_catalog.py checks who belongs to a group."""

from dws.catalog.catalog import Catalog
from dws.catalog.placement_groups import GroupKey
from tests.balancer.desk import record


def test_groups_that_a_forgotten_server_has_merged_are_listed_from_any_cursor() -> None:
    records = [record(f"/{number}", number) for number in range(1, 9)]
    catalog, key = Catalog(records), GroupKey(0, (1,))
    for server in (1, 2):
        catalog.add_server(server)
        catalog.inventories[server].hold_all(records[::server], 0.0)
    catalog.forget(2)
    members = list(catalog.groups.members(key))
    assert sorted(it.key for it in members) == [it.name for it in records]
    for count, member in enumerate(members, 1):
        assert list(catalog.groups.members(key, member.cursor)) == members[count:]


def test_unknown_group_has_no_pages() -> None:
    assert list(Catalog().groups.members(GroupKey(0, (1,)))) == []
