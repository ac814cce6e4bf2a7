"""The balancers that a node uses, given the replies to its surveys."""

import pytest

from dws.client.balancers import LEARNED_MAX, KnownBalancers, Learned
from dws.protocol.messages import BalancersAre, Error
from dws.webserver.balancer_slots import BalancerSlots
from dws.webserver.events import BalancerAdded, BalancerRemoved
from patterns.request_reply import NO_REALM

A, B, C, D, E, TUNNEL = (f"tcp://{host}:5600" for host in "abcdet")
OURS, THEIRS = b"o" * 16, b"t" * 16


def cluster_of(*endpoints: str, cluster: bytes = OURS) -> dict[str, object]:
    """Return the reply of each balancer. The first one leads."""
    return {each: BalancersAre(cluster, each, 1, each == endpoints[0], list(endpoints)) for each in endpoints}


class Node:
    def __init__(self, *configured: str, remembered: tuple[str, ...] = ()) -> None:
        self.now = 0.0
        self.known = KnownBalancers(configured, Learned(OURS, remembered) if remembered else Learned(), 0.0)

    def settle(self, replies: dict[str, object]) -> list[str]:
        """Answer the surveys for a while, and return the endpoints in use."""
        for _ in range(15):
            for endpoint, realm in self.known.poll(NO_REALM, self.now):
                reply = replies.get(endpoint)
                if isinstance(reply, BalancersAre) and realm not in (NO_REALM, reply.cluster):
                    reply = Error("wrong-cluster", "")
                self.known.answered(endpoint, reply, self.now)
            self.now += 1.0
        return sorted(self.known.endpoints)


@pytest.mark.parametrize("configured", [A, B])
def test_node_learns_all_balancers_from_any_one(configured: str) -> None:
    assert Node(configured).settle(cluster_of(A, B, C)) == [A, B, C]


def test_node_follows_balancers_that_are_added_and_replaced() -> None:
    node = Node(A)
    for current in ([A], [A, B, C], [B, C, D], [C, D, E], [E]):
        assert node.settle(cluster_of(*current)) == sorted({A, *current})
    assert node.known.learned == Learned(OURS, (E,))


def test_silent_balancer_is_kept_while_listed_or_without_a_leader() -> None:
    node = Node(A)
    node.settle(cluster_of(A, B, C))
    assert node.settle(cluster_of(A, B, C) | {C: None}) == [A, B, C]
    assert node.settle({A: BalancersAre(OURS, A, 1, False, [A])}) == [A, B, C]


def test_balancer_that_runs_alone_by_mistake_does_not_hide_the_others() -> None:
    node = Node(A)
    node.settle(cluster_of(A, B, C))
    assert node.settle(cluster_of(B, C) | cluster_of(A)) == [A, B, C]


@pytest.mark.parametrize("configured", [[TUNNEL], [B, TUNNEL]])
def test_balancer_with_two_addresses_is_used_at_the_configured_one(configured: list[str]) -> None:
    replies = cluster_of(A, B)
    assert Node(*configured).settle(replies | {TUNNEL: replies[A]}) == [B, TUNNEL]


def test_unreachable_and_invalid_addresses_are_not_used() -> None:
    node = Node(A)
    assert node.settle(cluster_of(A, B, "tcp://0.0.0.0:1", "tcp://c:65535", "file:///x") | {B: None}) == [A]
    assert node.known.learned.endpoints == (B,)


def test_remembered_address_of_another_cluster_is_not_used() -> None:
    node = Node(A, remembered=(B, C))
    assert node.settle(cluster_of(B, D, cluster=THEIRS) | cluster_of(C)) == [A, C]


def test_configured_balancer_outranks_the_remembered_cluster() -> None:
    node = Node(A, remembered=(B,))
    assert node.settle(cluster_of(A, cluster=THEIRS) | cluster_of(B)) == [A]
    assert node.known.learned == Learned()


def test_learned_endpoints_are_limited() -> None:
    node = Node(A)
    for number in range(LEARNED_MAX + 5):
        node.settle({A: BalancersAre(OURS, A, 1, False, [f"tcp://host-{number}:5600"])})
    assert len(node.known.learned.endpoints) == LEARNED_MAX


def test_index_of_a_removed_balancer_is_reused() -> None:
    slots = BalancerSlots([A, B])
    assert slots.assign([B]) == [(0, "", BalancerRemoved(0))]
    assert slots.assign([B]) == []
    assert slots.assign([B, C, D]) == [(0, C, None), (2, D, BalancerAdded())]
