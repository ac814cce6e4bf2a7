"""Which balancer a client asks: endpoints, what they answered, and whom it asks then."""

import pytest

from dws.client.balancers import DIRECT_RETRY_S, PING_S, SURVEY, LeaderTracker
from dws.client.operation import Directory
from dws.protocol.messages import BalancersAre, Error, List, Ping, Pong, Relay, encode

A, B, C, D = (f"tcp://{host}:5600" for host in "abcd")
EPOCH = 5


def stands_by(leader: str | None) -> Error:
    return Error("try-again", "this balancer stands by", 0.01, leader=leader)


def leads(epoch: int = EPOCH + 1) -> Pong:
    return Pong("balancer", 0, epoch)


def known(*endpoints: str, epoch: int = EPOCH) -> LeaderTracker:
    directory = Directory()
    directory.epoch = epoch
    return LeaderTracker(endpoints, directory)


@pytest.mark.parametrize(
    ("answers", "asked", "others"),
    [
        ([], A, [B, C]),
        ([(A, stands_by(C))], C, [A, B]),
        # Nobody is known to lead: the next in the list, and round.
        ([(A, stands_by(""))], B, [A, C]),
        ([(A, stands_by("")), (B, stands_by("")), (C, stands_by(""))], A, [B, C]),
        ([(A, stands_by(A))], B, [A, C]),
        ([(A, stands_by("ipc:///tmp/x"))], B, [A, C]),
        # In no list: it is asked, and when it falls silent the list has the others.
        ([(A, stands_by(D))], D, [A, B, C]),
        ([(A, stands_by(D)), (D, stands_by(""))], A, [B, C]),
        # Another error, or an older balancer's: it leads.
        ([(A, stands_by(None))], A, [B, C]),
        # What others say of the one that is silent moves nobody; whom they name is asked, too.
        ([(B, stands_by(A))], A, [B, C]),
        ([(B, stands_by(""))], A, [B, C]),
        ([(B, stands_by(D))], A, [D, B, C]),
        ([(B, leads())], B, [A, C]),
        # It refused for a moment and leads on; the next in the list is silent.
        ([(A, stands_by("")), (A, leads(EPOCH))], A, [B, C]),
        ([(A, stands_by("")), (A, leads(EPOCH - 1))], B, [A, C]),
    ],
    ids=repr,
)
def test_tracker_selects_the_balancer_from_the_replies_received(
    answers: list[tuple[str, Error | Pong]], asked: str, others: list[str]
) -> None:
    balancers = known(A, B, C)
    for endpoint, answer in answers:
        balancers.answered(endpoint, answer)
    assert (balancers.endpoint, balancers.others) == (asked, others)


def test_pending_requests_are_resent_once_to_a_new_leader() -> None:
    balancers = known(A, B, C)
    assert not balancers.answered(B, stands_by(A))
    assert balancers.others_stand_by
    assert balancers.answered(C, leads())
    assert not balancers.others_stand_by
    assert not balancers.answered(C, leads()), "it is asked already"


@pytest.mark.parametrize("epoch", [EPOCH, EPOCH - 1])
def test_tracker_accepts_a_same_or_older_epoch_only_after_a_timeout(epoch: int) -> None:
    balancers = known(A, B)
    assert not balancers.answered(B, leads(epoch))
    assert balancers.endpoint == A
    # By this name it may not be reached, and a catalog that was restored may have earlier epochs.
    balancers.late()
    assert balancers.answered(B, leads(epoch))
    assert balancers.endpoint == B


def test_new_client_accepts_the_first_leader_that_replies() -> None:
    balancers = known(A, B, epoch=0)
    assert balancers.answered(B, leads(1))


def test_single_balancer_is_used_until_it_names_another_leader() -> None:
    balancers = known(A)
    assert balancers.others == []
    balancers.answered(A, stands_by(""))
    assert balancers.endpoint == A
    balancers.answered(A, stands_by(B))
    assert (balancers.endpoint, balancers.others) == (B, [A])


# -- the one that leads cannot be reached --------------------------------------------------------------

RELAYED_PING = Relay(encode(Ping()), PING_S)


def cut_off(*endpoints: str) -> LeaderTracker:
    """From A, which leads by the word of the others, who have been asked twice."""
    balancers = known(*endpoints)
    balancers.probes()
    for endpoint in endpoints[1:]:
        balancers.answered(endpoint, stands_by(A), Ping())
    return balancers


def test_silent_leader_is_pinged_directly_before_trying_a_relay() -> None:
    balancers = known(A, B, C)
    direct = [(A, Ping()), (B, Ping()), (C, Ping())]
    assert balancers.probes() == direct
    balancers.answered(B, stands_by(A), Ping())
    balancers.answered(C, stands_by(""), Ping())
    assert balancers.probes() == [*direct, (B, RELAYED_PING)]


def test_follower_that_reaches_the_leader_becomes_the_relay() -> None:
    balancers = cut_off(A, B, C)
    request = List("/", "", 10)
    assert (balancers.asked, balancers.wrapped(request, 2.0)) == (A, request)
    # That it does not get one, or is of a release that takes no such request, moves nobody.
    assert not balancers.answered(B, stands_by(""), RELAYED_PING)
    assert not balancers.answered(B, Error("bad-request", "no request"), RELAYED_PING)
    assert balancers.asked == A
    assert balancers.answered(C, leads(EPOCH), RELAYED_PING), "what waits is asked again"
    assert (balancers.endpoint, balancers.asked) == (A, C)
    assert balancers.wrapped(request, 2.0) == Relay(encode(request), 2.0)


def test_relay_is_not_used_if_the_leader_answers_a_direct_ping() -> None:
    balancers = cut_off(A, B)
    balancers.probes()
    assert not balancers.answered(A, leads(EPOCH), Ping())
    assert not balancers.answered(B, leads(EPOCH), RELAYED_PING)
    assert balancers.asked == A


def test_relayed_reply_from_an_older_epoch_is_ignored() -> None:
    balancers = cut_off(A, B)
    assert not balancers.answered(B, leads(EPOCH - 1), RELAYED_PING)


@pytest.mark.parametrize(
    ("answer", "asked", "endpoint"),
    [
        ((A, leads(EPOCH)), A, A),
        # It leads itself since.
        ((B, leads(EPOCH)), B, B),
        ((B, stands_by(A)), B, A),
        # Another one leads; whether that can be reached is yet to be seen.
        ((B, stands_by(D)), D, D),
        # It gets no answers any more, or nobody leads.
        ((B, stands_by("")), C, C),
        ((C, stands_by(D)), B, A),
        ((C, leads()), C, C),
    ],
    ids=repr,
)
def test_direct_route_to_the_leader_is_probed_while_relaying(
    answer: tuple[str, Error | Pong], asked: str, endpoint: str
) -> None:
    balancers = cut_off(A, B, C)
    assert balancers.direct_probes(0.0) == []
    balancers.answered(B, leads(EPOCH), RELAYED_PING)
    assert balancers.direct_probes(100.0) == [(A, Ping()), (B, Ping())]
    assert balancers.direct_probes(100.0 + DIRECT_RETRY_S / 2) == []
    balancers.answered(*answer, Ping())
    assert (balancers.asked, balancers.endpoint) == (asked, endpoint)


def test_resolved_endpoints_replace_the_configured_endpoints() -> None:
    balancers = known(A)
    balancers.set_endpoints([B, C])
    assert (balancers.endpoint, balancers.others) == (A, [B, C])
    balancers.answered(A, stands_by(""))
    assert balancers.endpoint == B


def listing(own: str, *others: str, is_leader: bool = True) -> BalancersAre:
    return BalancersAre(bytes(16), own, 1, is_leader, [own, *others])


def test_client_probes_the_balancers_of_the_latest_survey() -> None:
    balancers = known(A)
    assert balancers.due_probes(1.0) == [(A, SURVEY)]
    assert balancers.due_probes(1.1) == []
    balancers.answered(A, listing("tcp://behind-a-tunnel:1", B, C), SURVEY)
    assert (balancers.others, balancers.trusted) == ([B, C], [A])
    assert balancers.answered(B, leads())
    balancers.answered(B, listing(B, D), SURVEY)
    assert balancers.others == [A, D]


def test_client_leaves_its_only_balancer_if_that_knows_no_leader() -> None:
    balancers = known(A)
    balancers.answered(A, listing(A, B, is_leader=False), SURVEY)
    balancers.answered(A, stands_by(""))
    assert balancers.asked == A and (B, Ping()) in balancers.due_probes(1.0)
    assert balancers.answered(B, leads(EPOCH))


def test_client_does_not_guess_an_address_of_another_cluster() -> None:
    balancers = known(A, B, C)
    balancers.answered(B, Error("wrong-cluster", ""), Ping())
    balancers.answered(A, stands_by(""))
    assert balancers.asked == C


@pytest.mark.parametrize(("requests_per_s", "surveys"), [(1, 4), (10, 20)])
def test_client_with_few_requests_surveys_less_often(requests_per_s: int, surveys: int) -> None:
    balancers = known(A)
    times = (number / requests_per_s for number in range(20 * requests_per_s))
    assert sum(len(balancers.due_probes(now)) for now in times) == surveys


def test_client_stops_probing_once_a_survey_confirms_its_guess() -> None:
    balancers = known(A)
    balancers.answered(A, stands_by(""))
    balancers.answered(A, listing(A, B), SURVEY)
    assert balancers.due_probes(1.0) == [(A, SURVEY)]
