"""A new host waits for a highly available cluster, but only once and for a limited time."""

from types import SimpleNamespace

import pytest
from msgspec import Struct

from dws.host.agent import agent
from dws.host.overview.health import Survival


class Seen(Struct):
    proxies: tuple = ()


@pytest.mark.parametrize(
    ("is_awaited", "checks", "is_done", "warns"),
    [
        (False, [(1, False)], True, False),
        (True, [(1, False), (119, False)], False, False),
        (True, [(1, False), (2, True), (200, False)], True, False),
        (True, [(120, False)], True, True),
    ],
)
def test_formation_wait_ends_at_high_availability_or_at_its_deadline(
    monkeypatch, caplog, is_awaited, checks, is_done, warns
):
    world = SimpleNamespace(now=0, survives=False)
    monkeypatch.setattr(agent, "time", SimpleNamespace(monotonic=lambda: world.now))
    monkeypatch.setattr(agent, "observe", lambda store, saved: Seen())
    monkeypatch.setattr(agent, "survival", lambda seen: Survival("One copy.", world.survives))
    wait = agent.Formation(None, is_awaited=is_awaited)
    for now, survives in checks:
        world.now, world.survives = now, survives
        assert (wait.step(None) is None) == wait.is_done
    assert (wait.is_done, "One copy." in caplog.text) == (is_done, warns)
