"""Which findings become alerts, and when. Checks are 20 s apart, so the fourth completes a minute."""

from random import Random

import pytest

from dws.doctor.alerts.messages import Alert
from dws.doctor.alerts.watching.notifier import PER_CODE_MAX, Tracker
from dws.doctor.rules.findings import notice, problem


def finding(word):
    """Parse `code@where`. A leading `?` makes a notice."""
    code, _, where = word.lstrip("?").partition("@")
    return (notice if word[0] == "?" else problem)(code, where or "cluster", "text", "remedy")


def changes(checks, tracker=None):
    """Return the codes of the alerts, by the number of each check that changes them."""
    tracker, found = tracker or Tracker(), {}
    for number, check in enumerate(checks):
        before = [it.key for it in tracker.situation.alerts]
        tracker.observe(list(map(finding, check.split())), {"h2-disk"}, 20.0 * number, 0.0)
        if [it.key for it in tracker.situation.alerts] != before:
            found[number] = " ".join(it.code for it in tracker.situation.alerts)
    return found


EFFECTS = "too-few-copies etcd-member-down@etcd etcd-no-spare@etcd"
LOW = ["?disk-low@h2-disk"] * 4
CASES = {
    "brief problem": (["a"] * 3 + [""] + ["a"] * 3, {}),
    "lasting problem": (["a"] * 6 + [""] * 4, {3: "a", 9: ""}),
    "relapse": (["a"] * 4 + [""] * 3 + ["a"] * 5, {3: "a"}),
    "ordinary notice": (["?single-copy"] * 9, {}),
    "warning": (LOW + [""] * 4, {3: "disk-low", 7: ""}),
    "warning that comes true": (LOW + ["disk-full@h2-disk"] * 9, {3: "disk-low", 7: "disk-full disk-low"}),
    "dead host": ([f"{EFFECTS} host-down@h2"] * 9, {3: "host-down"}),
    "late effect": (["host-down@h2"] + ["no-copy host-down@h2"] * 9, {3: "host-down no-copy"}),
    "problems that end together": (["a b"] * 4 + ["b"] + [""] * 5, {3: "a b", 7: ""}),
    "unrelated blip": (["a"] * 3 + ["a b"] + ["a"] * 5, {3: "a"}),
    "effect without an outage": (["too-few-copies"] * 4, {3: "too-few-copies"}),
    "rolling restart": ([f"{EFFECTS} {it}" for n in "123" for it in (*[f"host-down@h{n}"] * 2, "")], {}),
    "disk of a dead host": (LOW + ["host-down@h2"] * 9, {3: "disk-low", 7: "host-down disk-low"}),
    "failed checks": (["a"] * 4 + ["doctor-failed"] * 50, {3: "a", 7: "a doctor-failed"}),
    "skipped check": (["a"] * 4 + ["?backup-unchecked"] * 50, {3: "a", 34: ""}),
}


@pytest.mark.parametrize(("checks", "expected"), CASES.values(), ids=CASES)
def test_alerts_follow_the_checks(checks, expected):
    assert changes(checks) == expected


def test_inherited_alert_continues_with_its_start_or_is_resolved():
    tracker = Tracker(Alert(code, "cluster", "old", "old", 7.0) for code in "ab")
    assert changes(["a"] * 5, tracker) == {3: "a"}
    assert tracker.situation.alerts == [Alert("a", "cluster", "text", "remedy", 7.0)]


def test_many_findings_of_one_kind_are_summarized_and_hide_no_other_kind():
    check = " ".join(f"a@{number}" for number in range(500)) + " b"
    assert changes([check] * 9) == {3: "a " * (PER_CODE_MAX + 1) + "b"}


@pytest.mark.parametrize("seed", range(20))
def test_alert_changes_exactly_when_four_checks_in_a_row_agree(seed):
    random, expected, state = Random(seed), {}, ""
    checks = [it for _ in range(40) for it in [random.choice(["a", ""])] * random.randint(1, 5)]
    for number in range(3, len(checks)):
        if state not in checks[number - 3 : number + 1]:
            expected[number] = state = checks[number]
    assert changes(checks) == expected != {}


def test_situation_names_what_is_about_to_begin_or_end():
    changes(["a"] * 4 + ["b"], tracker := Tracker())
    assert (tracker.situation.fading, tracker.situation.pending) == ({("a", "cluster")}, {("b", "cluster")})


def test_long_remedy_is_replaced_and_never_truncated():
    tracker = Tracker(lasting_s=0)
    tracker.observe([problem("a", "/", "text", "dws rm -r" + " /shop/old" * 150)], set(), 0.0, 0.0)
    assert tracker.situation.alerts[0].next == "run `dws doctor`"
