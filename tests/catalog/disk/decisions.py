"""Records, decisions and a clock for the tests of catalogs."""

from dws.protocol.limits import RECORD_FORMAT
from dws.protocol.messages import Record
from dws.stores.interface import CatalogStore, Decision, KnownServer

NOW = 1_000_000.0


class Clock:
    """A wall clock that stands still until it is set."""

    def __init__(self) -> None:
        self.now = NOW

    def __call__(self) -> float:
        return self.now


def record(name: str, version: int = 1) -> Record:
    return Record(name, version, b"b" * 16, 10, b"d" * 32, b"", "text/html", 1.5, RECORD_FORMAT)


def batch_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def decision(
    number: int,
    puts: list[Record] | None = None,
    removes: list[str] | None = None,
    *,
    batch: bytes = b"",
    keep_s: float = 600,
    server: KnownServer | None = None,
) -> Decision:
    return Decision(number, batch or batch_id(number), number, puts or [], removes or [], keep_s, server)


def loaded(store: CatalogStore) -> dict[str, Record]:
    records = list(store.load())
    by_name = {each.name: each for each in records}
    assert len(by_name) == len(records)
    return by_name
