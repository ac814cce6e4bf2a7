"""The tables read like a dict, in every phase of a checkpoint."""

from random import Random

import pytest

from dws.catalog import tables as tables_module
from dws.catalog.tables import MemoryRows, ScratchTables, Tables, scan
from tests.support.seeds import seeds


def random_key(rng: Random) -> bytes:
    return bytes(rng.choices(b"\0\1ab\xff", k=rng.randint(1, 5)))


def change_and_compare(rng: Random, tables: Tables, model: dict[bytes, bytes]) -> None:
    for _ in range(rng.choice([0, 1, 5, 200])):
        key = random_key(rng)
        model[key] = rng.randbytes(rng.randrange(3))
        tables.put(key, model[key])
    prefix = random_key(rng)
    for key in [prefix, *(it for it in model if it.startswith(prefix))]:
        model.pop(key, None)
        tables.put(key, None)
    rows = sorted(model.items())
    for _ in range(rng.choice([0, 4])):
        start, end, limit = random_key(rng), random_key(rng), rng.choice([1, 2, 7, 500])
        assert tables.get(start) == model.get(start)
        assert tables.read(start, end, limit) == [it for it in rows if start <= it[0] < end][:limit]
        prefix = b"a" + end[: rng.randrange(2)]
        assert list(scan(tables, prefix)) == [it for it in rows if it[0].startswith(prefix)]


@pytest.mark.parametrize("seed", seeds(3, release=30))
def test_reads_match_a_dict_and_a_checkpoint_stores_the_state_at_its_start(seed: int) -> None:
    rng, stored, model = Random(seed), MemoryRows(), {}
    tables = Tables(stored)
    for _ in range(30):
        change_and_compare(rng, tables, model)
        changes, frozen = tables.freeze(), dict(model)
        change_and_compare(rng, tables, model)
        stored.write(changes)
        change_and_compare(rng, tables, model)
        tables.written()
        assert stored.values == frozen


def test_scratch_tables_keep_their_overlay_small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables_module, "OVERLAY_BYTES", 10_000)
    rng, tables, model = Random(1), ScratchTables(MemoryRows()), {}
    for _ in range(40):
        change_and_compare(rng, tables, model)
        assert tables.size_bytes < 10_000
