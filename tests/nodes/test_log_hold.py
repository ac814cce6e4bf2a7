"""A balancer that migrates or copies its catalog keeps the leader from trimming the log."""

from queue import Queue
from types import SimpleNamespace

from dws.balancer.ha.followers import AWAY_S, Followers
from dws.balancer.ha.log import FollowerStatus
from dws.errors import Unreachable
from dws.nodes import balancer_ha
from dws.protocol.messages import AWAY
from dws.stores.shared_log import Item
from tests.support.waiting import WITHIN_S


def test_preparing_balancer_holds_the_whole_log_but_does_not_count_as_a_follower(monkeypatch):
    monkeypatch.setattr(balancer_ha, "_REPORT_S", 0.001)
    puts, errors = Queue(), [Unreachable("etcd is still starting")]

    def transact(transaction, timeout_s):
        if errors:
            raise errors.pop()
        puts.put(*transaction.then)

    with balancer_ha.holding_log(
        lambda: SimpleNamespace(transact=transact, close=list), "two", "tcp://two:5600"
    ):
        put = puts.get(timeout=WITHIN_S)
    followers = Followers(FollowerStatus(b"1" * 16, "one", "tcp://one:5600", 7))
    followers.read([Item(put.key, put.value, 1)], 0.0)
    assert [it.number for it in followers.heard_within(AWAY_S, 1.0)] == [0]
    assert [(it.name, it.state) for it in followers.status(7, 1.0)] == [("two", AWAY)]
