"""The addresses that a host takes and accepts, with a table in place of the other agents."""

import pytest
from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError, Refused, Unreachable
from dws.host.agent.options import HostOptions
from dws.host.agent.own_address import settle_address
from dws.host.directory import HostDirectory
from dws.host.moving.address_book import AddressBook, renumber
from dws.host.moving.rules import locations_in
from dws.host.roster import Host, Roster, Seat

NEW = "192.0.2.9"
A = Host(id="a", name="a", address="192.0.2.1", runs_balancer=True)
B = Host(id="b", name="b", address="192.0.2.2", seat=Seat("b"))
MOVED_A = replace(A, address=NEW, moves=1)
ALONE, PAIR, MOVED = (Roster(id="r", hosts=hosts) for hosts in ((A,), (A, B), (MOVED_A, B)))


@pytest.fixture
def replies(monkeypatch):
    table = {}
    monkeypatch.setattr(
        "dws.host.moving.address_book.ask", lambda asked, *_: {at: table[at] for at in asked if at in table}
    )
    monkeypatch.setattr("dws.host.agent.own_address.address_towards", lambda _peer: NEW)
    return table


@pytest.fixture
def directory(tmp_path):
    ClusterKeys.load_or_make(tmp_path / "keys")
    return HostDirectory(tmp_path)


def running(roster, *names):
    return {roster.host(name).agent: locations_in(roster, name) for name in names}


@pytest.mark.parametrize(
    ("saved", "address", "others", "entry"),
    [
        (ALONE, NEW, {}, MOVED_A),
        (ALONE, "", {}, replace(MOVED_A, address="127.0.0.1", is_address_fixed=False)),
        (PAIR, A.address, running(PAIR, "b"), A),
        (PAIR, NEW, {}, MOVED_A),
        (PAIR, "", running(PAIR, "b"), MOVED_A),
        (PAIR, A.address, running(MOVED, "b"), replace(A, moves=2)),
        (PAIR, NEW, running(MOVED, "b"), MOVED_A),
    ],
)
def test_host_starts_at_its_current_address(directory, replies, saved, address, others, entry):
    replies |= others
    assert settle_address(directory, HostOptions(address=address), saved, A).host("a") == entry


@pytest.mark.parametrize(
    ("address", "others", "words"),
    [
        ("", {}, "no longer has the address .* `dws host renumber"),
        (NEW, running(PAIR, "a"), "copy of the host a"),
        ("", running(PAIR, "a", "b"), "copy of the host a"),
        (A.address, running(MOVED, "a", "b"), f"running at {NEW}"),
        (B.address, {}, "belong to b"),
        ("127.0.0.1", {}, "an address that it can reach"),
    ],
)
def test_refused_move_changes_nothing(directory, replies, address, others, words):
    replies |= others
    with pytest.raises(Refused, match=words):
        settle_address(directory, HostOptions(address=address), PAIR, A)
    assert directory.roster() is None


@pytest.mark.parametrize(
    ("others", "result"),
    [({}, MOVED), (running(PAIR, "a"), PAIR), ({A.agent: locations_in(MOVED, "a")}, MOVED)],
)
def test_move_is_accepted_unless_the_original_is_running(directory, replies, others, result):
    replies |= others
    book = AddressBook(directory, PAIR, "b")
    book.receive(locations_in(MOVED, "a"))
    book.step(PAIR)
    assert book.applied(PAIR) == result


def test_clone_that_started_without_a_network_stops_when_it_finds_the_original(directory, replies):
    book = AddressBook(directory, MOVED, "a")
    book.check_identity(MOVED, MOVED_A)
    replies |= running(PAIR, "a", "b")
    book.step(MOVED)
    with pytest.raises(Refused, match="copy of the host a"):
        book.check_identity(MOVED, MOVED_A)


def test_host_stops_if_a_copy_took_its_place_while_it_was_cut_off(directory):
    with pytest.raises(Refused, match="has taken its place"):
        AddressBook(directory, PAIR, "a").check_identity(MOVED, A)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (NEW, Unreachable), (f"{NEW}:6600", Unreachable), ("2001:db8::1", Unreachable),
        (f"a={NEW}", ConfigError), (f"{NEW}:x", ConfigError), (f"{NEW}/24", ConfigError),
    ],
)  # fmt: skip
def test_renumbering_refuses_a_mistyped_address(directory, replies, text, error):
    with pytest.raises(error):
        renumber(PAIR, [text], ClusterKeys.load(directory.keys), 0.0)
