"""What each receiver is sent, through failures and failovers."""

from itertools import pairwise
from random import Random

import msgspec
import pytest

from dws.doctor.alerts.messages import Alert, AlertState, Message, Outcome, decode_state
from dws.doctor.alerts.watching.notifier import REMINDER_S, Notifier, Situation
from dws.tenancy.records.alerts import Receiver

HOOK, MAIL, BEAT = Receiver("hook", "", b""), Receiver("mail", "", b""), Receiver("beat", "", b"", True)
DELIVERED, REFUSED = Outcome(), Outcome("refused")


def due(notifier, receivers, codes, now, **others):
    alerts = [Alert(code, "beat", f"for {now} s", "", 0.0) for code in codes]
    return notifier.due(receivers, Situation(alerts, **others), Message("test", "", "", 1e9 + now), now)


def send(notifier, receiver, codes, now, outcome=DELIVERED):
    """Make the attempt that is due, and return its event or None."""
    if message := due(notifier, [receiver], codes, now).get(receiver.id):
        notifier.finished(receiver.id, outcome, now)
    return message and message.event


def failed_over(notifier):
    return Notifier(decode_state(msgspec.json.encode(notifier.state)))


@pytest.fixture
def notifier():
    return Notifier(AlertState())


@pytest.mark.parametrize("between", [lambda it: it, failed_over])
def test_problem_is_sent_once_then_daily_and_when_resolved(notifier, between):
    for days, codes, event in [
        (0, "", None), (0, "a", "problem"), (0.9, "a", None), (1, "a", "reminder"), (1.9, "a", None),
        (2, "ab", "problem"), (2, "b", "resolved"), (2, "", "resolved"), (9, "", None),
    ]:  # fmt: skip
        assert send(notifier, HOOK, codes, days * REMINDER_S) == event
        notifier = between(notifier)
    assert notifier.state.alerts == ()


@pytest.mark.parametrize(
    ("receiver", "codes", "outcome", "pauses_s"),
    [
        (HOOK, "a", REFUSED, [10, 20, 40, 80, 160, 320, 600, 600]),
        (HOOK, "a", Outcome("429", 30), [30, 30, 40]),
        (HOOK, "a", Outcome("429", 1e9), [3600]),
        (BEAT, "", DELIVERED, [60, 60]),
        (BEAT, ["alert-failing"], REFUSED, [10, 20, 40, 60, 60]),
    ],
)
def test_pauses_between_attempts_are_bounded(notifier, receiver, codes, outcome, pauses_s):
    times = [now for now in range(0, 4000, 10) if send(notifier, receiver, codes, now, outcome)]
    assert [b - a for a, b in pairwise(times)][: len(pauses_s)] == pauses_s


def test_heartbeat_stops_during_an_alert_and_rarely_changes_the_state(notifier):
    assert send(notifier, BEAT, "", 0) == "heartbeat"
    stored = notifier.state
    assert [send(notifier, BEAT, "a", 60), send(notifier, BEAT, "", 120)] == [None, "heartbeat"]
    assert notifier.state == stored


def test_heartbeat_waits_while_a_problem_is_too_new_for_an_alert(notifier):
    assert not due(notifier, [BEAT], "", 0, pending={("a", "cluster")})


def test_heartbeat_continues_after_a_complete_repair(notifier):
    assert due(notifier, [BEAT], "", 0, pending={("damage-repaired", "h")})


def test_problem_that_has_just_gone_is_not_called_ongoing_but_is_resolved_later(notifier):
    send(notifier, HOOK, "a", 0)
    assert due(notifier, [HOOK], "ab", 1, fading={("a", "beat")})["hook"].ongoing == ()
    notifier.finished("hook", DELIVERED, 1)
    assert [it.code for it in due(notifier, [HOOK], "b", 2)["hook"].resolved] == ["a"]


def test_slow_receiver_delays_no_other_and_can_be_removed(notifier):
    assert due(notifier, [HOOK, MAIL], "a", 0).keys() == {"hook", "mail"}
    notifier.finished("mail", DELIVERED, 1)
    assert due(notifier, [HOOK, MAIL], "ab", 2).keys() == {"mail"}
    due(notifier, [MAIL], "ab", 3)
    notifier.finished("hook", REFUSED, 30)
    due(notifier, [MAIL], "ab", 31)
    assert notifier.state.deliveries.keys() == {"mail"}


def test_test_message_is_sent_once_despite_a_backoff_and_ends_it(notifier):
    send(notifier, HOOK, "a", 0, Outcome("429", 3000))
    tested = Receiver("hook", "", b"", test_id="1")
    assert [send(notifier, tested, "a", now) for now in (1, 2, 3)] == ["test", "problem", None]
    delivery = notifier.state.deliveries["hook"]
    assert (delivery.test_id, delivery.error, delivery.failing_since) == ("1", "", 0)


@pytest.mark.parametrize("seed", range(20))
def test_receivers_learn_each_change_once_despite_failures_and_failovers(notifier, seed):
    random, codes, known = Random(seed), set(), {"hook": set(), "mail": set()}
    for now in range(0, 3000, 10):
        is_calm = now > 2000
        if not is_calm and random.random() < 0.3:
            codes ^= {random.choice("abcd")}
        for name, message in due(notifier, [HOOK, MAIL], sorted(codes), now).items():
            new, resolved = ({it.code for it in part} for part in (message.new, message.resolved))
            assert (new, resolved) == (codes - known[name], known[name] - codes) != (set(), set())
            outcome = DELIVERED if is_calm else random.choice([DELIVERED, REFUSED])
            notifier.finished(name, outcome, now)
            if outcome is DELIVERED:
                known[name] = set(codes)
        if random.random() < 0.1:
            notifier = failed_over(notifier)
    assert known == {"hook": codes, "mail": codes}
