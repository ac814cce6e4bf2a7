"""Realms and ids have 16 bytes: whatever else is given is refused where it is given, by every machine."""

from collections.abc import Callable
from typing import Any

import pytest
import zmq

from patterns.errors import LocalError
from patterns.heartbeat import Beater, Watcher
from patterns.jobs import Dispatcher, Gate
from patterns.mutex import interface
from patterns.mutex.coordinator import Member
from patterns.request_reply import Replier, Requester
from patterns.zeromq.mutex import MutexNode

ID = b"R" * 16
MESSAGE = interface.Message(1, 0)


def mutex_node(realm: bytes) -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        member = Member(1, coordinator=2, incarnation=0, retry_s=1)
        node = MutexNode(context, member, realm, "inproc://member", lambda: 0.0, print, print)
        node.close()
    finally:
        context.term()


#: Each gives an id to a machine, as its constructor or a later call takes it.
GIVEN: dict[str, Callable[[Any], object]] = {
    "Requester": lambda given: Requester[str](1, given),
    "Replier": Replier[str],
    "Beater, realm": lambda given: Beater(given, ID, 1),
    "Beater, peer": lambda given: Beater(ID, given, 1),
    "Watcher.join": lambda given: Watcher(1, 2, 3).join(given, 1, 0.0),
    "Dispatcher": lambda given: Dispatcher[str](given, 1, window=1, backlog_max=1, reissue_s=1),
    "Gate": lambda given: Gate(given, 1),
    "Gate.welcome": lambda given: Gate(ID, 1).welcome(given, 1),
    "MutexNode": mutex_node,
    "mutex, pack": lambda given: interface.pack(given, MESSAGE),
    "mutex, parse": lambda given: interface.parse(given, interface.pack(ID, MESSAGE)),
    "Requester.realm": lambda given: setattr(Requester[str](1), "realm", given),
    "Replier.realm": lambda given: setattr(Replier[str](), "realm", given),
    "Beater.realm": lambda given: setattr(Beater(ID, ID, 1), "realm", given),
    "Gate.realm": lambda given: setattr(Gate(ID, 1), "realm", given),
}


@pytest.mark.parametrize("give", GIVEN.values(), ids=GIVEN)
def test_id_that_is_not_16_bytes_raises_local_error_immediately(give: Callable[[Any], object]) -> None:
    give(ID)
    for given, told in (
        (b"thumbs", "got b'thumbs' (6 bytes)"),
        (b"", "got b'' (0 bytes)"),
        (b"R" * 17, "(17 bytes)"),
        ("R" * 16, "got 'RRRRRRRRRRRRRRRR'"),
        (None, "got None"),
    ):
        with pytest.raises(LocalError, match=" must be exactly 16 bytes, ") as raised:
            give(given)
        assert told in str(raised.value)


def test_invalid_realm_assignment_keeps_the_previous_realm() -> None:
    replier: Replier[str] = Replier(ID)
    with pytest.raises(LocalError):
        replier.realm = b"thumbs"
    assert replier.realm == ID


@pytest.mark.parametrize(("me", "coordinator"), [(1, 1), (1, 1 << 16), (1, -1), (1 << 16, 1)])
def test_a_member_and_its_coordinator_have_different_numbers_of_16_bits(me: int, coordinator: int) -> None:
    with pytest.raises(LocalError, match="must be distinct ids"):
        Member(me, coordinator, incarnation=0, retry_s=1)
