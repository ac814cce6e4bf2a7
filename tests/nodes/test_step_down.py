"""An HA balancer that steps down loads its catalog again, in the same process."""

import gc
import signal
import socket
import weakref

import pytest

from dws.balancer.core.events import EndRun
from dws.nodes import balancer, balancer_ha
from dws.nodes.balancer_node import BalancerNode, BalancerSettings
from dws.nodes.catalog.working_catalog import WorkingCatalog
from patterns.zeromq import interrupts


@pytest.fixture
def settings(tmp_path):
    with socket.socket() as etcd:
        # It refuses connections, so the balancer stays on standby.
        etcd.bind(("127.0.0.1", 0))
        yield BalancerSettings(tmp_path, port=0, peers=f"etcd://127.0.0.1:{etcd.getsockname()[1]}")
    gc.unfreeze()
    gc.collect()
    gc.freeze()  # as in conftest.py, or every later collection would walk all modules and tests


def step_down_at_once(monkeypatch):
    run = balancer_ha._Incarnation.run

    def step_down(incarnation):
        incarnation._leave(EndRun("the lease has expired"))
        return run(incarnation)

    monkeypatch.setattr(balancer_ha._Incarnation, "run", step_down)


def test_reload_after_step_down_frees_the_old_catalog_and_exits_on_sigterm(settings, monkeypatch):
    catalogs = []

    def load(*arguments):
        if catalogs:
            assert catalogs[0]() is None
            signal.raise_signal(signal.SIGTERM)
            pytest.fail("the signal was lost")
        loaded = WorkingCatalog(*arguments)
        catalogs.append(weakref.ref(loaded.catalog))
        return loaded

    def end_now():
        raise SystemExit

    step_down_at_once(monkeypatch)
    monkeypatch.setattr(balancer_ha, "WorkingCatalog", load)
    monkeypatch.setattr(interrupts, "end_now", end_now)
    with pytest.raises(SystemExit):
        balancer.serve(settings)


def test_a_signal_while_the_old_node_closes_stops_the_balancer(settings, monkeypatch):
    close, closed = BalancerNode.close, []

    def close_with_signal(node):
        assert not closed, "the signal was lost"
        closed.append(True)
        signal.raise_signal(signal.SIGTERM)
        close(node)

    step_down_at_once(monkeypatch)
    monkeypatch.setattr(BalancerNode, "close", close_with_signal)
    assert balancer.serve(settings) == 0
