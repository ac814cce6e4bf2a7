"""Saving the replica map and loading it again, compared with the catalog from which it was saved."""

from random import Random

import pytest
from msgspec import Raw
from msgspec.structs import replace

from dws.balancer.metadata.catalog import Catalog
from dws.balancer.replica_map.entries import Kind, MapSize, decode_entry, decode_rows
from dws.balancer.replica_map.loading import load_catalog
from dws.balancer.replica_map.saving import MapSaver, SaveSettings
from dws.protocol.messages import Revision, encode
from dws.protocol.names import MULTIPART_PARTS
from dws.protocol.releases import state_name
from dws.sim.environment.disks import CatalogDisk
from dws.stores.interface import Decision, KnownServer, PageChange
from tests.balancer.desk import record
from tests.seeds import seeds

SERVERS = (1, 2, 3)
QUICK = SaveSettings(append_s=1, step_s=1, step_pages=2, rewrite_min=5, settle_s=3, unsaved_max=4, retry_s=10)


class Scene:
    """A catalog in memory and on disk, and its saved map. One second passes with each step."""

    def __init__(self, settings=QUICK):
        self.disk = CatalogDisk(Random(1))
        self.disk.servers = [KnownServer(number, bytes([number]) * 16, f"web-{number}") for number in SERVERS]
        self.disk.open()
        self.now, self.version, self.rewrites = 0, 0, 0
        self.file, self.new_file, self.uploads = [], [], []
        self.catalog, size = self.load()
        self.saver = MapSaver(self.catalog, size, settings, self.now)
        for inventory in self.catalog.inventories.values():
            inventory.change_number = 0

    def load(self):
        return load_catalog(self.disk.head, self.disk.load(), self.file, self.now)

    def upload(self, name, *servers):
        self.version += 1
        self.uploads.append(record(name, self.version))
        for server in servers:
            self.catalog.hold_all(server, [self.uploads[-1]], self.now)
            self.catalog.inventories[server].change_number += 1

    def decide(self, puts=(), removes=(), history=()):
        decision = Decision(
            self.disk.decision + 1, bytes(16), 0, [*puts], [*removes], 0.0, history=[*history]
        )
        self.disk.commit([decision], self.disk.epoch)
        self.catalog.apply(decision, SERVERS, self.now)

    def put(self, name, *servers):
        self.upload(name, *servers)
        self.decide([self.uploads.pop()])

    def remove_and_keep(self, name):
        version, _ = self.catalog.visible(name)
        kept = Revision(version, order=version, until=1.0)
        self.decide(removes=[name], history=[PageChange(name, 0, [kept], [], kept=version)])

    def poll(self):
        self.now += 1
        return self.saver.poll(self.now)

    def step(self):
        if (write := self.poll()) is None:
            return
        self.file += [write.changes] if write.changes else []
        self.new_file = [*([] if write.begins else self.new_file), *write.rewritten]
        if write.ends:
            self.file, self.rewrites = [*self.new_file], self.rewrites + 1
        self.saver.written()

    def rewrite(self):
        wanted = self.rewrites + 1
        for _ in range(300):
            self.step()
            if self.rewrites == wanted:
                return
        pytest.fail("the map was not rewritten")


def view(catalog: Catalog):
    catalog.check()
    inventories = {
        number: (it.sums, it.count, set(it.strays), it.change_number)
        for number, it in catalog.inventories.items()
    }
    return dict(catalog.pages), inventories, catalog.names_from("", "", 1_000)


def filled():
    scene = Scene()
    for number in range(8):
        scene.put(f"/{number}", 1, 2)
    return scene


@pytest.mark.parametrize("seed", seeds(3, release=25))
def test_saved_map_restores_the_catalog_state_after_every_write(seed):
    scene, rng = Scene(), Random(seed)
    for _ in range(150):
        name, server = f"/{rng.randrange(12)}", rng.choice(SERVERS)
        catalog, visible = scene.catalog, scene.catalog.visible(name)
        match rng.randrange(7):
            case 0 | 1:
                scene.upload(name, *rng.sample(SERVERS, 2))
            case 2 if scene.uploads:
                scene.decide([scene.uploads.pop(0)])
            case 3 if visible:
                scene.remove_and_keep(name) if rng.random() < 0.3 else scene.decide(removes=[name])
            case 4 if visible:
                catalog.hold_all(server, [record(name, visible[0])], scene.now)
            case 5 if visible:
                catalog.release_all(server, [(name, visible[0])])
            case 6 if strays := list(catalog.inventories[server].strays):
                catalog.release_all(server, [rng.choice(strays)])
        scene.step()
        assert view(scene.load()[0]) == view(catalog)
    assert scene.rewrites > 1


def test_a_map_loads_with_a_catalog_that_has_changed_since():
    scene = filled()
    scene.rewrite()
    scene.decide(removes=["/0"])
    scene.remove_and_keep("/1")
    scene.put("/2")
    scene.put("/new")
    assert view(scene.load()[0]) == view(scene.catalog)


def test_a_snapshot_without_its_end_is_ignored():
    scene = filled()
    scene.rewrite()
    scene.file.pop()
    pages, _, (names, _) = view(scene.load()[0])
    assert names == sorted(scene.catalog.pages)
    assert {entry.holders for entry in pages.values()} == {()}


def test_names_with_wrong_ranks_are_all_listed():
    scene = filled()
    scene.rewrite()
    entries = [decode_entry(encoded) for encoded in scene.file]
    for rows in (entry.rows for entry in entries if entry.rows):
        wrong = {key: replace(row, rank=0) for key, row in decode_rows(rows.encoded).items()}
        rows.encoded = Raw(encode(wrong))
    scene.file = [encode(entry) for entry in entries]
    assert view(scene.load()[0]) == view(scene.catalog)


def test_loading_in_bulk_counts_every_kind_of_page_like_a_write():
    scene = Scene(replace(QUICK, step_pages=500))
    kinds = ["/", "/a/", "/b/c/", "/_dws/apps/", "/_dws-releases/", f"{MULTIPART_PARTS}a/"]
    for number in range(2_500):
        scene.put(f"{kinds[number % len(kinds)]}{number}", *SERVERS[: 1 + number % 2])
    scene.put(state_name("/a"), 3)
    scene.decide([replace(record("/a/expiring", 1), expires=100)])
    scene.rewrite()
    loaded = scene.load()[0]
    assert view(loaded) == view(scene.catalog)
    assert loaded.tenants.usage == scene.catalog.tenants.usage
    assert loaded.reservations == scene.catalog.reservations != set()


def test_a_rewrite_replaces_the_changes_with_a_snapshot():
    scene = filled()
    scene.step()
    assert scene.load()[1] == MapSize(snapshot=0, changes=16)
    scene.rewrite()
    assert scene.load()[1] == MapSize(snapshot=8, changes=0)
    assert [scene.poll() for _ in range(5)] == [None] * 5


def test_a_server_that_the_catalog_has_forgotten_is_left_out():
    scene = filled()
    scene.rewrite()
    scene.put("/late", 1, 2)
    scene.step()
    del scene.disk.head.servers[0]
    catalog, _ = scene.load()
    catalog.check()
    assert {entry.holders for entry in catalog.pages.values()} == {(2,)}


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_a_copy_with_the_wrong_digest_is_never_loaded_as_a_replica(is_rewritten):
    scene = filled()
    scene.catalog.hold_all(3, [record("/0", 1, b"other bytes")], scene.now)
    scene.rewrite() if is_rewritten else scene.step()
    assert scene.load()[0].pages["/0"].holders == (1, 2)


def test_no_rewrite_begins_while_a_page_list_is_read():
    scene = filled()
    scene.catalog.inventories[3].change_number = -1
    for number in range(8):
        scene.catalog.hold_all(3, [record(f"/{number}", number + 1)], scene.now)
        scene.step()
    assert scene.new_file == []
    scene.rewrite()


def test_after_a_failed_write_nothing_is_appended_until_the_map_is_rewritten():
    scene = filled()
    assert scene.poll().changes
    scene.saver.failed(scene.now)
    scene.put("/late", 2, 3)
    assert [scene.poll() for _ in range(QUICK.retry_s - 1)] == [None] * (QUICK.retry_s - 1)
    scene.rewrite()
    assert decode_entry(scene.file[0]).kind == Kind.SNAPSHOT
    assert view(scene.load()[0]) == view(scene.catalog)


def test_changes_do_not_pile_up_behind_a_write_that_hangs():
    scene = filled()
    assert scene.poll()
    for number in range(10):
        scene.put(f"/late/{number}", 1)
        assert scene.poll() is None
        assert len(scene.catalog.inventories[1].unsaved) <= QUICK.unsaved_max
    scene.saver.written()
    scene.rewrite()
    assert view(scene.load()[0]) == view(scene.catalog)
