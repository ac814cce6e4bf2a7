"""etcd, without etcd: where it is, what is asked of which member, and what its errors come to.

The members are HTTP servers on loopback that say what the test tells them to. Real ones are in
tests/cluster/availability/test_etcd_members.py.
"""

import json
import socket
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest

from dws.errors import ConfigError, DwsError, Full, Refused, Unreachable
from dws.stores.etcd.address import EtcdAddress, parse_etcd_address
from dws.stores.etcd.connection import Unavailable
from dws.stores.etcd.store import Etcd
from dws.stores.shared_log import Delete, Has, Item, Put, ReadRange, Transacted, Transaction, Unchanged
from tests.support.waiting import until

#: For what is answered at once, on a machine that is slow.
PATIENT_S = 60.0
#: Half of it is for connecting to a machine that is dead, the other half for the next one.
DEAD_S = 6.0
WRITE = Transaction((), (Put("a", b"1"),))
READ = Transaction((), (ReadRange("a"),))


class Member:
    """Answers each request by `says`: a status and a body, or None for silence."""

    def __init__(self, says: Any = (200, {"header": {"revision": "7"}, "succeeded": True})) -> None:
        self.says = says
        self.asked: list[tuple[str, Any]] = []
        self._over = Event()
        member = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                member.asked.append((self.path, json.loads(body)))
                if member.says is None:
                    member._over.wait()
                    self.close_connection = True
                    return
                status, told = member.says
                answer = (told if isinstance(told, str) else json.dumps(told)).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(answer)))
                self.end_headers()
                self.wfile.write(answer)

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self._server.server_port}"
        self._thread = Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.01})
        self._thread.start()

    def close(self) -> None:
        self._over.set()
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


@contextmanager
def dead_machine() -> Iterator[str]:
    """An address where nothing answers a connection, not even by a refusal: its queue is full."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(4):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def stopped_member() -> Iterator[str]:
    """An address that refuses connections, and that nobody else takes meanwhile."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


MakeMember = Callable[..., Member]
MakeEtcd = Callable[..., Etcd]


@pytest.fixture
def member() -> Iterator[MakeMember]:
    made: list[Member] = []

    def make(*says: Any) -> Member:
        made.append(Member(*says))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def etcd() -> Iterator[MakeEtcd]:
    """Of these members, in this order."""
    with ExitStack() as stack:

        def make(*members: Member | str) -> Etcd:
            places = [each if isinstance(each, str) else each.address for each in members]
            store = Etcd.parse(f"etcd://{','.join(places)}/test")
            stack.callback(store.close)
            return store

        yield make


def base64(text: str) -> str:
    return b64encode(text.encode()).decode()


# Where it is


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("etcd://a", EtcdAddress((("a", 2379),))),
        ("etcd://a:1,b,192.0.2.3:3/", EtcdAddress((("a", 1), ("b", 2379), ("192.0.2.3", 3)))),
        ("etcd://[::1]:5/x/y-z/", EtcdAddress((("::1", 5),), "x/y-z")),
        ("etcds://a", EtcdAddress((("a", 2379),), is_secure=True)),
    ],
)
def test_etcd_address_is_parsed_into_members_prefix_and_scheme(text: str, address: EtcdAddress) -> None:
    assert parse_etcd_address(text) == address


def test_etcd_address_accepts_tls_file_parameters(tmp_path: Path) -> None:
    files = {name: str(tmp_path / name) for name in ("ca", "cert", "key")}
    for file in files.values():
        Path(file).touch()
    query = "&".join(f"{name}={file}" for name, file in files.items())
    assert parse_etcd_address(f"etcds://a/p?{query}") == EtcdAddress((("a", 2379),), "p", True, **files)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("", "is not an etcd address such as etcd://"),
        ("a:2379", "is not an etcd address"),
        ("http://a:2379", "is not an etcd address"),
        ("etcd://", "invalid etcd member ''"),
        ("etcd://a,,b", "invalid etcd member ''"),
        ("etcd://a, b", "invalid etcd member ' b'"),
        ("etcd://::1:2379", "without brackets"),
        ("etcd://[1.2]", "invalid etcd member"),
        ("etcd://a:b", "invalid etcd member 'a:b'"),
        ("etcd://a:0", "invalid port in 'a:0'"),
        ("etcd://a:65536", "invalid port"),
        ("etcd://a,a:2379", "lists the member a:2379 twice"),
        ("etcd://root:secret@a", "user names are not supported"),
        ("etcd://a/b c", "invalid key prefix 'b c'"),
        ("etcd://a?ca=/x", "use etcds://"),
        ("etcds://a?tls=1", "unknown parameter 'tls'"),
        ("etcds://a?ca", "ca= is not a file"),
        ("etcds://a?ca=/no/such", "ca=/no/such is not a file"),
        ("etcds://a?cert=/x", "cert and key must be given together"),
    ],
)
def test_invalid_etcd_address_is_refused_with_a_reason(text: str, named: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_etcd_address(text)
    assert named in str(caught.value)


# What is asked, and what is made of the answer


def test_transaction_and_response_use_the_etcd_json_format(member: MakeMember, etcd: MakeEtcd) -> None:
    found = {"kvs": [{"key": base64("test/log/1"), "value": base64("one"), "mod_revision": "5"}]}
    one = member((200, {"header": {"revision": "9"}, "succeeded": True, "responses": [
        {"response_put": {"header": {"revision": "9"}}}, {"response_range": found}, {"response_range": {}},
    ]}))  # fmt: skip
    transaction = Transaction(
        (Has("a", b"x"), Unchanged("b", 3)),
        (Put("c", b"y"), ReadRange("log/", "log0", 2), ReadRange("d"), Delete("e", "f")),
        (ReadRange("a"),),
    )
    answer = etcd(one).transact(transaction, PATIENT_S)
    assert answer == Transacted(True, 9, ((Item("log/1", b"one", 5),), ()))
    assert one.asked == [("/v3/kv/txn", {
        "compare": [
            {"key": base64("test/a"), "result": "EQUAL", "target": "VALUE", "value": base64("x")},
            {"key": base64("test/b"), "result": "EQUAL", "target": "MOD", "mod_revision": 3},
        ],
        "success": [
            {"request_put": {"key": base64("test/c"), "value": base64("y")}},
            {"request_range": {"key": base64("test/log/"), "range_end": base64("test/log0"), "limit": 2,
                               "serializable": False}},
            {"request_range": {"key": base64("test/d"), "limit": 0, "serializable": False}},
            {"request_delete_range": {"key": base64("test/e"), "range_end": base64("test/f")}},
        ],
        "failure": [{"request_range": {"key": base64("test/a"), "limit": 0, "serializable": False}}],
    })]  # fmt: skip


def test_only_read_only_transactions_allow_stale_reads(member: MakeMember, etcd: MakeEtcd) -> None:
    one = member()
    store = etcd(one)
    store.transact(Transaction((), (ReadRange("a"),), may_lag=True), PATIENT_S)
    store.transact(Transaction((), (Put("a", b""), ReadRange("a")), may_lag=True), PATIENT_S)
    reads = [asked["success"][-1]["request_range"]["serializable"] for _, asked in one.asked]
    assert reads == [True, False]


def test_compare_only_transaction_adds_a_read_to_be_linearizable(member: MakeMember, etcd: MakeEtcd) -> None:
    """etcd asks the others only where something is read, which then is none of the answer."""
    one = member((200, {"header": {"revision": "9"}, "responses": [{"response_range": {"count": "4"}}]}))
    assert etcd(one).transact(Transaction((Has("a", b"x"),)), PATIENT_S) == Transacted(False, 9)
    assert "request_range" in one.asked[0][1]["failure"][0]


# Errors


def told(text: str, code: int) -> dict[str, Any]:
    return {"error": text, "message": text, "code": code}


@pytest.mark.parametrize(
    ("status", "body", "kind", "named"),
    [
        (429, told("etcdserver: mvcc: database space exceeded", 8), Full, "etcdctl alarm list"),
        (400, told("etcdserver: request is too large", 3), Refused, "request is too large"),
        (429, told("grpc: received message larger than max (3 vs. 2)", 8), Refused, "larger than max"),
        (400, told("etcdserver: user name is empty", 3), Refused, "user name is empty"),
        (403, told("etcdserver: permission denied", 7), Refused, "permission denied"),
        (503, told("etcdserver: request timed out", 14), Unreachable, "request timed out"),
        (503, told("etcdserver: no leader", 14), Unreachable, "no leader"),
        (500, told("context deadline exceeded", 2), Unreachable, "deadline exceeded"),
        (404, "404 page not found\n", Unreachable, "not a valid etcd response: '404 page not found'"),
        (200, "<html>", Unreachable, "not a valid etcd response"),
        (200, {"status": "fine"}, Unreachable, "not a valid etcd response"),
        (302, "", Unreachable, "not a valid etcd response"),
    ],
)
def test_etcd_error_responses_map_to_descriptive_exceptions(
    member: MakeMember,
    etcd: MakeEtcd,
    status: int,
    body: Any,
    kind: type[DwsError],
    named: str,
) -> None:
    with pytest.raises(kind) as caught:
        etcd(member((status, body))).transact(WRITE, PATIENT_S)
    assert named in str(caught.value)


def test_compact_ignores_a_compacted_revision_but_refuses_a_future_revision(
    member: MakeMember, etcd: MakeEtcd
) -> None:
    one = member((400, told("etcdserver: mvcc: required revision has been compacted", 11)))
    store = etcd(one)
    store.compact(5, PATIENT_S)
    assert one.asked == [("/v3/kv/compaction", {"revision": 5})]
    one.says = 400, told("etcdserver: mvcc: required revision is a future revision", 11)
    with pytest.raises(Refused):
        store.compact(5, PATIENT_S)


# Members that do not answer


def test_client_skips_members_that_are_down(member: MakeMember, etcd: MakeEtcd) -> None:
    with stopped_member() as stopped, dead_machine() as dead:
        one = member()
        store = etcd(stopped, dead, one)
        store.transact(WRITE, DEAD_S)
        assert len(one.asked) == 1
        store.transact(WRITE, PATIENT_S)
        assert len(one.asked) == 2, "the one that answered last"


def test_only_the_connect_timeout_is_divided_among_members(
    etcd: MakeEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An answer takes as long as etcd's disks and lines do, however many members there are."""
    given: list[tuple[float, float]] = []

    def post(member: Any, path: str, asked: Any, kind: Any, connect_s: float, answer_s: float) -> Any:
        given.append((connect_s, answer_s))
        raise Unavailable("dead", was_sent=False)

    monkeypatch.setattr("dws.stores.etcd.connection.MemberLink.call", post)
    monkeypatch.setattr("dws.stores.etcd.store.time.monotonic", lambda: 100.0)
    with pytest.raises(Unreachable):
        etcd("a.invalid:1", "b.invalid:1", "c.invalid:1").transact(WRITE, 6.0)
    assert given == [(2.0, 6.0), (3.0, 6.0), (6.0, 6.0)]


@pytest.mark.slow
def test_client_skips_a_member_with_an_unanswered_request(member: MakeMember, etcd: MakeEtcd) -> None:
    silent, one = member(None), member()
    store = etcd(silent, one)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(store.transact, WRITE, DEAD_S)
        until(lambda: silent.asked, "the first question to arrive")
        store.transact(WRITE, PATIENT_S)
        assert (len(silent.asked), len(one.asked)) == (1, 1)
        with pytest.raises(Unreachable, match="no response within 6 s"):
            first.result()


@pytest.mark.parametrize(("later_s", "tried"), [(1.0, "abb"), (6.0, "abab")])
def test_busy_member_is_preferred_to_one_that_was_just_unreachable(
    etcd: MakeEtcd, monkeypatch: pytest.MonkeyPatch, later_s: float, tried: str
) -> None:
    hosts, clock = [], [100.0]

    def call(link: Any, *_: Any) -> None:
        hosts.append(link.address.host[0])
        if hosts == ["a", "b"]:
            # A second request starts while the first is in flight.
            clock[0] += later_s
            with pytest.raises(Unreachable):
                store.transact(WRITE, PATIENT_S)
        raise Unavailable("failed", was_sent=link.address.host == "b.invalid")

    monkeypatch.setattr("dws.stores.etcd.connection.MemberLink.call", call)
    monkeypatch.setattr("dws.stores.etcd.store.time.monotonic", lambda: clock[0])
    store = etcd("a.invalid:1", "b.invalid:1")
    with pytest.raises(Unreachable):
        store.transact(WRITE, PATIENT_S)
    assert "".join(hosts) == tried


def test_failed_read_is_retried_on_the_next_member(member: MakeMember, etcd: MakeEtcd) -> None:
    without_leader, one = member((503, told("etcdserver: no leader", 14))), member()
    etcd(without_leader, one).transact(READ, PATIENT_S)
    assert (len(without_leader.asked), len(one.asked)) == (1, 1)


def test_timed_out_write_is_not_resent_to_another_member(member: MakeMember, etcd: MakeEtcd) -> None:
    """It may have taken effect: only its caller knows what to ask then."""
    silent, one = member(None), member()
    store = etcd(silent, one)
    with pytest.raises(Unreachable, match="no response within"):
        store.transact(WRITE, 1.0)
    until(lambda: silent.asked, "what was sent to arrive")
    assert not one.asked
    store.transact(WRITE, PATIENT_S)
    assert (len(silent.asked), len(one.asked)) == (1, 1)


def test_timeout_error_lists_the_failure_of_each_member(etcd: MakeEtcd) -> None:
    with stopped_member() as stopped, dead_machine() as dead:
        store = etcd(stopped, dead)
        began = time.monotonic()
        with pytest.raises(Unreachable) as caught:
            store.transact(READ, 0.2)
        assert time.monotonic() - began >= 0.2, "nobody is given up early"
    assert f"{stopped}: " in str(caught.value)
    assert "Connection refused" in str(caught.value)
    assert f"{dead}: connect timed out after 0." in str(caught.value)


def test_client_returns_to_the_local_member_after_its_recovery(
    member: MakeMember, etcd: MakeEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dws.stores.etcd.store._is_local", lambda host: host == "127.0.0.1")
    monkeypatch.setattr("dws.stores.etcd.store._LOCAL_RETRY_S", 0.0)
    monkeypatch.setattr("dws.stores.etcd.store._LOCAL_PROBE_S", PATIENT_S)
    here, other = member((503, told("etcdserver: no leader", 14))), member()
    store = etcd(other.address.replace("127.0.0.1", "localhost"), here)
    store.transact(READ, PATIENT_S)
    store.transact(READ, PATIENT_S)
    assert [path for path, _ in here.asked] == ["/v3/kv/txn", "/v3/kv/range"]
    assert len(other.asked) == 2
    here.says = 200, {"header": {"revision": "7"}}
    store.transact(READ, PATIENT_S)
    assert len(other.asked) == 2
