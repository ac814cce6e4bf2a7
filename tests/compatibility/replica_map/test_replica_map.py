"""The replica map and the name index still work for programs that import them."""

from random import Random

from dws.compatibility.replica_map.loading import load_catalog
from dws.compatibility.replica_map.saving import MapSaver, SaveSettings
from dws.sim.environment.disks import CatalogDisk
from dws.stores.interface import KnownServer
from tests.balancer.desk import record


def test_a_saved_map_restores_the_holders_and_the_order_of_names() -> None:
    disk, records = CatalogDisk(Random(1)), [record("/b", 1), record("/a", 2)]
    disk.servers = [KnownServer(1, bytes(16), "web-1")]
    catalog, size = load_catalog(disk.open(), records, [], 0.0)
    saver = MapSaver(catalog, size, SaveSettings(), 0.0)
    catalog.hold_all(1, records[:1], 0.0)
    catalog.inventories[1].change_number = 1
    loaded, _ = load_catalog(disk.head, records, [saver.last_write().changes], 0.0)
    assert {name: entry.holders for name, entry in loaded.pages.items()} == {"/a": (), "/b": (1,)}
    assert loaded.names_from("", "", 9) == (["/a", "/b"], False)
