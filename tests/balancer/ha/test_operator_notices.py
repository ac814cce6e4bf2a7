"""What a balancer tells of etcd and of who leads: each change once."""

from dws.balancer.ha.log import Leader
from dws.balancer.ha.operator_notices import NO_MAJORITY, OperatorNotices
from dws.protocol.effects import Log
from dws.stores.shared_log import Put, ReadRange, Transaction

WRITES = Transaction(then=(Put("alive", b""), ReadRange("leader")))
READS = Transaction(then=(ReadRange("leader"),))
FULL = "etcd is full: compact it"


def test_etcd_outage_and_recovery_are_each_logged_once() -> None:
    news = OperatorNotices()
    told = []
    for tenth in range(100):
        now = tenth / 10
        told += news.failed(NO_MAJORITY, f"a:2379: no answer in 0.{tenth} s", now)
        told += news.answered(READS, now)
        assert news.trouble(now) == (NO_MAJORITY if now >= 1.5 else "")
    assert told == [Log("warning", f"{NO_MAJORITY} (a:2379: no answer in 0.15 s); retrying")]
    assert news.answered(WRITES, 10.0) == [Log("info", "etcd has recovered after 10 s")]
    assert not news.trouble(60.0) and news.answered(WRITES, 60.0) == []


def test_brief_etcd_election_is_not_logged() -> None:
    news = OperatorNotices()
    assert news.failed(NO_MAJORITY, "", 1.0) == news.failed(NO_MAJORITY, "", 2.4) == []
    assert news.answered(WRITES, 2.5) == [] and news.failed(NO_MAJORITY, "", 2.6) == []


def test_changed_etcd_error_is_logged_once() -> None:
    news = OperatorNotices()
    news.failed(NO_MAJORITY, "", 0.0)
    assert len(news.failed(NO_MAJORITY, "", 2.0)) == 1
    assert news.failed(FULL, "", 3.0) == [Log("warning", f"{FULL}; retrying")]
    assert news.failed(FULL, "", 4.0) == []


def test_standby_logs_its_leader_once_the_leader_is_confirmed_alive() -> None:
    def leader(life: bytes, epoch: int) -> Leader:
        return Leader(life, epoch, 1, "b-2", "tcp://b:5600")

    news = OperatorNotices()
    assert news.follows(None, False, 0.0) == []
    old, new = leader(b"1", 7), leader(b"2", 8)
    assert news.follows(old, True, 0.0) == news.follows(old, False, 1.0) == [], "it was gone already"
    assert news.follows(new, True, 1.5) == []
    assert news.follows(new, True, 2.5) == [
        Log("info", "standby: leader is b-2 at tcp://b:5600, epoch 8")
    ]
    assert news.follows(new, False, 9.0) == news.follows(new, True, 9.5) == []
