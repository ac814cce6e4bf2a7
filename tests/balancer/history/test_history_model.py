"""Random writes to a bucket, compared with a model of S3 versioning and with snapshots of every moment."""

from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.protocol.messages import NULL_VERSION, Action, Step, View
from dws.tenancy.records import ENABLED, SUSPENDED
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk
from tests.support.seeds import seeds

NAMES = ["/b/a", "/b/d/1", "/b/d/2", "/b/e"]


class Entry(NamedTuple):
    version: int
    is_null: bool
    is_marker: bool = False


class Model:
    """What S3 lists for each page, oldest first."""

    def __init__(self) -> None:
        self.versioning = ""
        self.listed: dict[str, list[Entry]] = {name: [] for name in NAMES}

    def push(self, name: str, version: int, *, is_marker: bool = False) -> None:
        if self.versioning != ENABLED:
            self.listed[name] = [each for each in self.listed[name] if not each.is_null]
        if self.versioning or not is_marker:
            self.listed[name].append(Entry(version, self.versioning != ENABLED, is_marker))

    def take(self, name: str, version: int) -> Entry | None:
        found = [it for it in self.listed[name] if version in (it.version, NULL_VERSION if it.is_null else 0)]
        self.listed[name] = [each for each in self.listed[name] if each not in found]
        return found[0] if found else None

    def restore(self, name: str, version: int) -> None:
        if (entry := self.take(name, version)) is None:
            self.push(name, version)
        else:
            self.listed[name].append(entry)

    @property
    def current(self) -> dict[str, int]:
        return {name: it[-1].version for name, it in self.listed.items() if it and not it[-1].is_marker}


def act(rng: Random, bucket: BucketDesk, model: Model, stored: dict[str, list[int]], history_s: int) -> None:
    name, draw = rng.choice(NAMES), rng.random()
    if draw < 0.35:
        stored[name].append(version := bucket.put(name))
        model.push(name, version)
    elif draw < 0.45:
        version = bucket.remove(name)
        if name in model.current:
            model.push(name, version, is_marker=True)
    elif draw < 0.55:
        model.push(name, bucket.revise(Step(Action.REMOVE, name)).version, is_marker=True)
    elif draw < 0.72:
        versions = [NULL_VERSION, *stored[name], *(each.version for each in model.listed[name])]
        chosen = rng.sample(versions, min(len(versions), rng.randint(1, 3)))
        assert bucket.code_of(*(Step(Action.DELETE, name, each) for each in chosen)) == "visible"
        for version in chosen:
            model.take(name, version)
    elif draw < 0.9 and stored[name]:
        version = rng.choice(stored[name])
        exists = bool(history_s) or any(each.version == version for each in model.listed[name])
        assert bucket.code_of(Step(Action.RESTORE, name, version)) == ("visible" if exists else "not-found")
        if exists:
            model.restore(name, version)
    elif draw < 0.95:
        model.versioning = rng.choice([ENABLED, SUSPENDED]) if model.versioning else ENABLED
        bucket.configure(history_s=history_s, versioning=model.versioning)
    else:
        bucket.restart()


@pytest.mark.parametrize("history_s", [0, HOUR_S])
@pytest.mark.parametrize("seed", seeds(2, release=8))
def test_every_view_matches_the_model(seed: int, history_s: int, tmp_path: Path) -> None:
    rng, bucket, model = Random(seed), BucketDesk(history_s=history_s), Model()
    stored: dict[str, list[int]] = {name: [] for name in NAMES}
    snapshots = []
    for _ in range(70):
        act(rng, bucket, model, stored, history_s)
        snapshots.append((bucket.wall + 0.01, model.current))
        bucket.run(0.1)
        listed = bucket.entries(View.LISTED, limit=rng.choice([2, 1_000]))
        assert [
            (it.name, it.version, it.revision.is_null, it.revision.is_marker, it.is_latest) for it in listed
        ] == [
            (name, *it, it == entries[-1]) for name, entries in model.listed.items() for it in entries[::-1]
        ]
        assert {name: version for name in NAMES if (version := bucket.desk.version(name))} == model.current
        check_catalog(bucket.desk.balancer.catalog)

    folded = [
        it if isinstance(it, str) else it.name for it in bucket.entries(View.LISTED, limit=1, delimiter="/")
    ]
    names = [name for name, entries in model.listed.items() for _ in entries]
    assert folded == sorted(
        [it for it in names if "/d/" not in it] + ["/b/d/"] * any("/d/" in it for it in names)
    )
    for at, pages in rng.sample(snapshots, 15) if history_s else ():
        assert {it.name: it.version for it in bucket.entries(View.AT, at=at)} == pages
        changed = {name for name in NAMES if pages.get(name) != model.current.get(name)}
        assert {it.name for it in bucket.entries(View.CHANGED, at=at)} == changed

    # A standby and the real store must come to the same catalog from the same decisions.
    decisions, leader = bucket.desk.store.decisions, bucket.desk.balancer.catalog
    standby, store = Catalog(), LmdbCatalogStore(tmp_path)
    try:
        store.commit(decisions[:20], store.head.epoch)
        store.commit(decisions[20:], store.head.epoch)
        loaded = Catalog(store.load())
    finally:
        store.close()
    for decision in decisions:
        standby.apply(decision, (), 0.0)
    for catalog in (standby, loaded):
        check_catalog(catalog)
        assert list(catalog.entries()) == list(leader.entries())
