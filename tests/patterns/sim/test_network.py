"""The simulated network: each thing that a message may meet, one at a time; then random lives of a connection
against what must hold of any; test_network_as_zeromq.py compares it with ZeroMQ itself."""

from math import inf
from random import Random
from typing import Any

import pytest

from patterns.errors import LocalError
from patterns.sim.clock import Clock
from patterns.sim.network import (
    DEALER,
    HEARTBEAT_TIMEOUT_S,
    PUB,
    PUSH,
    ROUTER,
    SUB,
    Host,
    Network,
    Socket,
    Unreachable,
)
from tests.support.seeds import seeds


class Pair:
    """Two hosts: one binds, one connects. away_s, bytes_s: of the one that binds."""

    def __init__(
        self,
        kind: str = DEALER,
        bound: str = ROUTER,
        hwm: int = 1000,
        seed: int = 1,
        away_s: float = 0.0,
        bytes_s: float = inf,
    ) -> None:
        self.clock = Clock()
        self.network = Network(self.clock, Random(seed))
        self.near, self.far = self.network.host("near"), self.network.host("far")
        self.far.away_s, self.far.bytes_s = away_s, bytes_s
        self.near.start()
        self.far.start()
        self.kinds = kind, bound
        self.hwm = hwm
        self.came: list[Any] = []
        self.back: list[Any] = []
        self.links: list[bool] = []
        self.peers: list[int] = []
        self.server = self.bind()
        self.client = self.connect()

    def bind(self) -> Socket:
        socket = Socket(self.far, self.kinds[1], self.hwm)
        socket.on_message = self._arrived
        socket.bind("far:1")
        return socket

    def connect(self) -> Socket:
        socket = Socket(self.near, self.kinds[0], self.hwm)
        socket.on_message = lambda peer, frames: self.back.append(frames[0])
        socket.on_link = self.links.append
        socket.connect("far:1")
        return socket

    def _arrived(self, peer: int, frames: Any) -> None:
        self.came.append(frames[0])
        self.peers.append(peer)

    def run(self, seconds: float = 1.0) -> None:
        self.clock.run(self.clock.now + seconds)

    def send(self, *messages: Any) -> list[bool]:
        return [self.client.send((message,)) for message in messages]

    def lose(self) -> None:
        for connection in self.network.connections():
            connection.lose()


def connected(*kinds: str, **options: Any) -> Pair:
    """Return a pair whose connection is established."""
    pair = Pair(*kinds, **options)
    pair.run()
    return pair


def test_messages_arrive_in_order_after_a_delay() -> None:
    pair = Pair()
    pair.network.late_s = 5.0
    assert all(pair.send(*range(200)))
    assert pair.came == []
    pair.run(20.0)
    assert pair.came == list(range(200)) and pair.links == [True]


def test_a_router_answers_each_connection_by_its_own_routing_id() -> None:
    pair = Pair()
    other = Socket(pair.near, DEALER)
    other.on_message = lambda peer, frames: pair.back.append(("other", frames[0]))
    other.connect("far:1")
    pair.send("a")
    other.send(("b",))
    pair.run()
    for peer, message in zip(pair.peers, pair.came, strict=True):
        pair.server.send((message.upper(),), peer)
    pair.run()
    assert sorted(map(str, pair.back)) == ["('other', 'B')", "A"]
    with pytest.raises(Unreachable):
        pair.server.send(("c",), 77)


def test_reconnected_peer_gets_a_new_routing_id_and_the_old_id_is_unreachable() -> None:
    pair = Pair()
    pair.send("a")
    pair.run()
    pair.lose()
    pair.run()
    assert pair.links == [True, False, True]
    with pytest.raises(Unreachable):
        pair.server.send(("late",), pair.peers[0])
    pair.send("b")
    pair.run()
    assert pair.peers[1] != pair.peers[0]


def test_messages_wait_for_the_connection_up_to_the_high_water_mark() -> None:
    pair = Pair(hwm=3)
    pair.server.close()
    pair.run()
    assert pair.send(*range(5)) == [True, True, True, False, False]
    pair.server = pair.bind()
    pair.run()
    assert pair.came == [0, 1, 2]


def test_disconnect_loses_in_flight_messages_but_not_queued_messages() -> None:
    pair = connected()
    pair.send("on the way")
    pair.lose()
    pair.send("into the void: this end does not know yet")
    pair.run(0.01)
    assert pair.links == [True, False]
    pair.send("waits")
    pair.run()
    assert pair.came == ["waits"]


def test_unread_counts_only_messages_that_can_still_be_delivered() -> None:
    pair = Pair()
    pair.send("waits")
    assert pair.client.unread == 1
    pair.run()
    assert pair.came == ["waits"] and pair.client.unread == 0
    pair.far.pause()
    pair.send("comes", "comes, too")
    pair.run()
    assert pair.client.unread == 2, "they came, and nobody reads"
    pair.far.resume()
    pair.run()
    assert len(pair.came) == 3 and pair.client.unread == 0
    pair.send("on the way")
    pair.lose()
    assert pair.client.unread == 0
    pair.run()
    assert len(pair.came) == 3


def test_resumed_host_reads_messages_received_before_a_disconnect() -> None:
    pair = connected()
    pair.far.pause()
    pair.send("came")
    pair.run()
    pair.lose()
    assert pair.client.unread == 0 and pair.far.unread == 1
    pair.far.resume()
    pair.run()
    assert pair.came == ["came"] and pair.far.unread == 0


def test_crash_cancels_timers_and_disconnects_the_peer() -> None:
    pair = connected()
    pair.far.after(0.5, pair.came.append, "a timer of a life that is over")
    pair.far.crash()
    pair.far.after(0.1, pair.came.append, "a timer of nobody")
    pair.run(0.2)
    assert pair.links == [True, False]
    pair.far.start()
    pair.server = pair.bind()
    pair.run(3.0)
    assert pair.links == [True, False, True] and pair.came == []


def test_router_cannot_reach_a_crashed_client() -> None:
    pair = Pair()
    pair.send("a")
    pair.run()
    pair.near.crash()
    pair.run(0.1)
    with pytest.raises(Unreachable):
        pair.server.send(("b",), pair.peers[0])


def test_resumed_host_handles_pending_messages_before_timers() -> None:
    pair = connected()
    pair.far.after(0.5, pair.came.append, "timer")
    pair.far.pause()
    pair.send("a", "b")
    pair.run(1.0)
    assert pair.came == []
    pair.send("c")
    pair.run(0.1)
    pair.far.resume()
    pair.send("d")
    pair.run(0.1)
    assert pair.came == ["a", "b", "c", "timer", "d"]


def test_sends_to_a_paused_host_fail_once_both_queues_are_full() -> None:
    pair = connected(hwm=2)
    pair.far.pause()
    assert pair.send(*range(6)) == [True] * 4 + [False] * 2
    pair.run()
    pair.far.resume()
    pair.run()
    assert pair.came == [0, 1, 2, 3]


def test_pause_longer_than_the_heartbeat_timeout_drops_the_connection() -> None:
    pair = connected()
    pair.far.pause()
    pair.send("has come, and can be read")
    pair.run(HEARTBEAT_TIMEOUT_S + 0.1)
    assert pair.links == [True, False]
    pair.send("waits")
    pair.far.resume()
    pair.run(2.0)
    assert pair.links == [True, False, True]
    assert pair.came == ["has come, and can be read", "waits"]


def test_short_partition_only_delays_messages() -> None:
    pair = connected()
    pair.network.cut("near", "far")
    pair.send("a", "b")
    pair.run(HEARTBEAT_TIMEOUT_S - 1)
    assert pair.came == [] and pair.links == [True]
    pair.network.heal("near", "far")
    pair.send("c")
    pair.run()
    assert pair.came == ["a", "b", "c"] and pair.links == [True]


def test_one_way_partition_blocks_only_one_direction() -> None:
    pair = Pair()
    pair.send("a")
    pair.run()
    pair.network.cut("far", "near")
    pair.send("b")
    pair.server.send(("reply",), pair.peers[0])
    pair.run()
    assert pair.came == ["a", "b"] and pair.back == []
    pair.network.heal("far", "near")
    pair.run()
    assert pair.back == ["reply"]


def test_long_partition_drops_the_connection_and_prevents_reconnecting() -> None:
    pair = connected()
    pair.network.cut("near", "far")
    pair.send("lost")
    pair.run(HEARTBEAT_TIMEOUT_S + 2.0)
    assert pair.links == [True, False]
    pair.send("waits")
    pair.run(20.0)
    assert pair.came == [] and not pair.network.connections()
    pair.network.heal_all()
    pair.run()
    assert pair.came == ["waits"] and pair.links == [True, False, True]


def test_crash_behind_a_partition_is_detected_by_the_heartbeat_timeout() -> None:
    pair = connected()
    pair.network.cut("far", "near")
    pair.far.crash()
    pair.run(HEARTBEAT_TIMEOUT_S - 1)
    assert pair.links == [True]
    pair.run(2.0)
    assert pair.links == [True, False]


def test_disconnect_behind_a_partition_is_detected_when_the_partition_heals() -> None:
    pair = connected()
    pair.network.cut("far", "near")
    pair.lose()
    pair.run(1.0)
    assert pair.links == [True]
    pair.network.heal_all()
    pair.run(1.0)
    assert pair.links == [True, False, True]


def test_publisher_drops_messages_silently_at_the_high_water_mark() -> None:
    pair = connected(PUB, SUB, hwm=4)
    pair.far.pause()
    assert all(pair.send(*range(20)))
    pair.run()
    pair.far.resume()
    pair.run()
    assert pair.came == list(range(8))


def test_bound_publisher_sends_to_a_connected_subscriber() -> None:
    pair = connected(SUB, PUB)
    assert pair.server.send(("news",))
    pair.run()
    assert pair.back == ["news"]


def test_misuse_raises_local_error_with_a_specific_message() -> None:
    pair = Pair()
    with pytest.raises(LocalError, match="in use by simulated host far"):
        pair.bind()
    with pytest.raises(LocalError, match="already connected"):
        pair.client.connect("far:2")
    with pytest.raises(LocalError, match="invalid socket type"):
        Socket(pair.near, "REQ")
    with pytest.raises(LocalError, match="is already running"):
        pair.near.start()
    with pytest.raises(LocalError, match="host 'near' already exists"):
        pair.network.host("near")
    pair.client.close()
    with pytest.raises(LocalError, match="closed"):
        pair.client.send(("x",))
    pair.near.crash()
    with pytest.raises(LocalError, match="not up"):
        Socket(pair.near, DEALER)
    wrong = Pair(PUSH, ROUTER)
    with pytest.raises(LocalError, match="PUSH cannot connect to the ROUTER"):
        wrong.run()


def test_loss_hook_drops_only_the_selected_messages() -> None:
    pair = Pair()
    pair.network.loses = lambda source, target, frames: frames[0] == 1
    pair.send(0, 1, 2)
    pair.run()
    assert pair.came == [0, 2]


@pytest.mark.parametrize("number", seeds(10, release=40))
def test_messages_arrive_in_order_and_at_most_once_under_random_faults(number: int, seed: int) -> None:
    """Of each pair of sockets' lives; and after all is well again everything arrives."""
    rng = Random(f"{seed} {number}")
    pair = Pair(hwm=rng.choice([2, 1000]), seed=rng.getrandbits(32))
    pair.network.late_s = rng.choice([0.0, 1.0])
    hosts: list[Host] = [pair.near, pair.far]
    sent = 0
    for _ in range(200):
        act = rng.choice(["send"] * 8 + ["lose", "cut", "heal", "pause", "resume", "crash"])
        if act == "send":
            sent += 1
            pair.send(sent)
        elif act == "lose":
            pair.lose()
        elif act == "cut":
            pair.network.cut(*rng.sample(["near", "far"], 2))
        elif act == "heal":
            pair.network.heal_all()
        elif act == "pause":
            rng.choice(hosts).pause()
        elif act == "resume":
            rng.choice(hosts).resume()
        elif rng.random() < 0.3:
            pair.far.crash()
            pair.far.start()
            pair.server = pair.bind()
        pair.run(rng.choice([0.0, 0.001, 0.1, 2.0]))
    pair.network.heal_all()
    for host in hosts:
        host.resume()
    pair.run(30.0)
    assert pair.came == sorted(set(pair.came)), "none twice, and in order"
    before = len(pair.came)
    assert pair.send("last") == [True]
    pair.run(5.0)
    assert pair.came[before:] == ["last"]


# Distances and rates


def test_a_message_to_a_host_that_is_far_takes_longer() -> None:
    pair = connected(away_s=0.3)
    pair.send(b"x")
    pair.run(0.29)
    assert not pair.came
    pair.run(0.02)
    assert pair.came == [b"x"]


def test_slow_link_delays_a_large_message_and_the_messages_behind_it() -> None:
    pair = connected(bytes_s=1000)
    pair.send(bytes(500), b"small")
    pair.run(0.49)
    assert not pair.came
    pair.run(0.02)
    assert pair.came == [bytes(500), b"small"]
    # It stood idle since: what is sent now does not pay for it.
    pair.run(5.0)
    pair.send(b"again")
    pair.run(0.01)
    assert pair.came[-1] == b"again"


def test_frame_that_takes_the_whole_heartbeat_timeout_drops_the_connection() -> None:
    pair = connected(bytes_s=1000)
    pair.send(bytes(int(1000 * HEARTBEAT_TIMEOUT_S)), b"behind it")
    pair.run(HEARTBEAT_TIMEOUT_S + 5)
    assert pair.came == []
    assert pair.links == [True, False, True]
    # Many that are as long together do.
    pair.send(*[bytes(1000)] * 10)
    pair.run(11)
    assert len(pair.came) == 10


def test_link_is_steady_only_while_messages_keep_arriving() -> None:
    pair = connected(bytes_s=1000)
    [connection] = pair.network.connections()
    way, began = connection.there, pair.clock.now
    pair.send(*[bytes(300)] * 10)
    pair.run(2.0)
    assert way.is_steady(began + 0.4) and not way.is_steady(began)
    pair.run(3.0)
    assert not way.is_steady(began + 0.4)
