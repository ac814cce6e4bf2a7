"""A catalog made anew, event by event: whom the rebuild reads, for whom it waits, for whom not for ever."""

from typing import Any

import pytest
from blake3 import blake3
from msgspec.structs import replace

from dws.balancer.core.events import Answered, Ask, Connect, Rebuilt, ServerAsked, Tick, Unanswered
from dws.balancer.rebuild import BUCKETS_AT_ONCE, PROGRESS_S, Rebuild
from dws.errors import Stale
from dws.protocol.config import Config
from dws.protocol.effects import Answer, Log
from dws.protocol.limits import MANIFEST_BUCKETS, RECORD_FORMAT
from dws.protocol.messages import Error, Hello, Manifest, ManifestPage, Record
from dws.protocol.names import bucket_of, make_version
from dws.stores.interface import KnownServer

CONFIG = Config(rebuild_quiet_s=2.0, rebuild_absent_s=12.0)
CLUSTER = b"c" * 16


def record(name: str, counter: int) -> Record:
    digest = blake3(name.encode()).digest()
    version = make_version(7, counter)
    return Record(name, version, b"b" * 16, 1, digest, b"", "", 0.0, RECORD_FORMAT)


class Site:
    """A rebuild, and servers that are names with records; those in `silent` answer nothing."""

    def __init__(self, *expected: KnownServer) -> None:
        self.now = 50.0
        self.rebuild = Rebuild(7, list(expected), CONFIG, b"n" * 16, self.now)
        self.held: dict[str, list[Record]] = {}
        self.names: dict[int, str] = {}
        self.silent: set[str] = set()
        self.stops_after: dict[str, int] = {}
        """Buckets that a server answers for before it falls silent."""
        self.log: list[str] = []
        self.asked: list[tuple[str, float]] = []
        self.result: Rebuilt | None = None
        self._owed: list[tuple[float, Ask]] = []
        self._coming: list[str] = []

    def hello(self, name: str, *records: Record, incarnation: int = 1, stamp: bytes = b"") -> None:
        self.held[name] = list(records)
        endpoint = f"tcp://{name}:1"
        hello = Hello(
            name.encode().ljust(16, b"."), name, incarnation, endpoint, endpoint, "", CLUSTER, 7, 1, 3, 1,
            len(records), 0, 0, buckets_stamp=stamp,
        )  # fmt: skip
        self._coming.append(name)
        self.happen(ServerAsked(1, hello))

    def happen(self, event: Any) -> None:
        todo = list(self.rebuild.handle(event, self.now))
        while todo:
            effect = todo.pop(0)
            match effect:
                case Log(level, text):
                    self.log.append(f"{level}: {text}")
                case Connect(number):
                    self.names[number] = self._coming[-1]
                case Rebuilt():
                    assert self.result is None, "rebuilt twice"
                    self.result = effect
                case Ask(number):
                    todo += self.answer(self.names[number], effect)
                case _:
                    assert isinstance(effect, Answer)

    def answer(self, name: str, ask: Ask) -> Any:
        self.asked.append((name, self.now))
        question = ask.message
        assert isinstance(question, Manifest)
        if name in self.silent or question.bucket >= self.stops_after.get(name, MANIFEST_BUCKETS):
            self._owed.append((self.now + ask.timeout_s, ask))
            return []
        return self.rebuild.handle(Answered(ask.tag, self.page(name, question)), self.now)

    def page(self, name: str, question: Manifest) -> Any:
        """One record a page, cursors counting from 1."""
        held = [each for each in self.held[name] if bucket_of(each.version) == question.bucket]
        index = question.after[0] if question.after else 0
        more = index + 1 < len(held)
        return ManifestPage(question.bucket, held[index : index + 1], bytes([index + 1]) if more else b"")

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end and self.result is None:
            self.now += 0.1
            self.happen(Tick())
            for owed in [each for each in self._owed if each[0] <= self.now]:
                self._owed.remove(owed)
                self.happen(Unanswered(owed[1].tag))

    def told(self, *words: str) -> list[str]:
        return [line for line in self.log if all(word in line for word in words)]

    def versions(self) -> dict[str, int]:
        assert self.result is not None
        return {each.name: each.version for each in self.result.records}


@pytest.fixture
def site() -> Site:
    return Site()


def test_the_highest_version_of_each_name_is_visible(site: Site) -> None:
    site.hello("web-1", record("/a", 1), record("/b", 2))
    site.hello("web-2", record("/a", 3))
    site.wait(CONFIG.rebuild_quiet_s + 0.5)
    assert site.versions() == {"/a": make_version(7, 3), "/b": make_version(7, 2)}


@pytest.mark.parametrize("copies", [(3, 0), (0, 3)])
def test_copies_is_taken_from_any_server_that_recorded_it(site: Site, copies: tuple[int, int]) -> None:
    for name, recorded in zip(("web-1", "web-2"), copies, strict=True):
        site.hello(name, replace(record("/a", 2), copies=recorded), replace(record("/a", 1), copies=4))
    site.wait(CONFIG.rebuild_quiet_s + 0.5)
    assert site.result is not None
    assert [each.copies for each in site.result.records] == [3]
    assert site.told("warning", "cannot recover expiry times", "dws restore DIR --overwrite")


def test_rebuild_preserves_the_draining_state_of_servers() -> None:
    known = [
        KnownServer(number, f"web-{number}".encode().ljust(16, b"."), "", number == 2) for number in (1, 2)
    ]
    site = Site(*known)
    site.hello("web-1", record("/a", 1))
    site.hello("web-2", record("/a", 1))
    site.wait(CONFIG.rebuild_quiet_s + 0.5)
    assert site.result is not None
    assert {each.name: each.draining for each in site.result.servers} == {"web-1": False, "web-2": True}


def test_rebuild_logs_and_awaits_a_silent_server_then_skips_it(site: Site) -> None:
    site.stops_after["web-2"] = 100
    site.hello("web-1", record("/a", 1))
    site.hello("web-2", record("/a", 9), record("/only", 9))
    site.wait(PROGRESS_S + 0.5)
    assert site.result is None
    assert len(site.told("info", "waiting for web-2", "Restart any that is down", "Ctrl-C")) == 1
    site.wait(CONFIG.rebuild_absent_s)
    assert site.versions() == {"/a": make_version(7, 1)}, "half a manifest may show half a batch"
    assert site.told("warning", "web-2", "12 s", "skipped")
    assert site.told("warning", "not read", "web-2", "their data is kept")
    known = {each.name for each in site.result.servers} if site.result else set()
    assert known == {"web-1", "web-2"}, "known, so that its pages are awaited"


def test_a_server_that_comes_back_in_time_is_read_from_the_start(site: Site) -> None:
    site.stops_after["web-2"] = 100
    site.hello("web-1", record("/a", 1))
    site.hello("web-2", record("/a", 9), record("/gone", 9))
    site.wait(6.0)
    site.stops_after.clear()
    site.hello("web-2", record("/a", 9), incarnation=2)
    site.wait(CONFIG.rebuild_quiet_s + 0.5)
    assert site.versions() == {"/a": make_version(7, 9)}, "what its life before held may be gone"
    assert not site.told("warning", "skipped")


def test_skipped_server_is_read_if_it_responds_before_the_rebuild_ends(site: Site) -> None:
    site.silent |= {"web-1", "web-2"}
    site.hello("web-1", record("/a", 1))
    site.hello("web-2", record("/a", 9))
    site.wait(3 * CONFIG.rebuild_absent_s)
    assert site.result is None, "never a catalog made of nothing"
    assert site.told("info", "no web server has sent its list of files")
    assert len(site.told("warning", "skipped")) == 2
    site.silent.clear()
    site.wait(CONFIG.rebuild_quiet_s + 6.0)
    assert site.versions() == {"/a": make_version(7, 9)}


def test_rebuild_without_servers_waits_and_logs_the_expected_names() -> None:
    site = Site(KnownServer(4, b"4" * 16, "web-4"))
    site.wait(4 * PROGRESS_S + 0.5)
    assert site.result is None
    assert len(site.told("info", "web-4", "Ctrl-C")) == 4


@pytest.mark.parametrize("cursors", [[b"\x05", b"\x05"], [b"\x05", b"\x03"]], ids=["stands", "falls"])
def test_rebuild_skips_a_server_whose_cursor_does_not_advance(site: Site, cursors: list[bytes]) -> None:
    site.hello("web-1", record("/a", 1))
    site.page = lambda name, question: ManifestPage(  # type: ignore[method-assign]
        question.bucket, [record("/wrong", 9)], cursors[1 if question.after else 0]
    )
    site.hello("web-2", record("/a", 9))
    assert len(site.told("error", "skipped web-2", "makes no progress")) == 1
    site.hello("web-2", record("/a", 9))
    assert len(site.told("error")) == 1, "the same life is not read again"
    site.wait(CONFIG.rebuild_quiet_s + 0.5)
    assert site.versions() == {"/a": make_version(7, 1)}
    assert site.told("warning", "not read", "web-2")


def test_failed_manifest_requests_are_retried_with_delays_until_timeout(site: Site) -> None:
    site.hello("web-1")
    site.page = lambda name, question: Error(Stale.code, "another one")  # type: ignore[method-assign]
    site.hello("web-2", record("/a", 9))
    site.wait(4.0)
    assert 4 <= sum(name == "web-2" for name, _ in site.asked) / BUCKETS_AT_ONCE <= 12
    site.wait(CONFIG.rebuild_absent_s)
    assert site.versions() == {} and site.told("warning", "web-2", "skipped")


def test_a_server_is_read_in_far_fewer_round_trips_than_it_has_hash_buckets(site: Site) -> None:
    unanswered: list[Ask] = []
    site.answer = lambda name, ask: unanswered.append(ask) or []  # type: ignore[method-assign]
    records = [record(f"/{number}", number) for number in range(1, 20)]
    site.hello("web-1", *records)
    round_trips = 0
    while asks := unanswered.copy():
        unanswered.clear()
        round_trips += 1
        for ask in reversed(asks):
            site.happen(Answered(ask.tag, site.page("web-1", ask.message)))
    site.wait(CONFIG.rebuild_quiet_s + 0.5)
    assert round_trips < MANIFEST_BUCKETS / 3
    assert site.versions() == {each.name: each.version for each in records}
