"""The size of a body's parts, by its speed and by the memory that is left."""

from itertools import accumulate

import pytest

from dws.protocol.limits import KIB, MIB
from dws.web.proxy.memory import PartSize
from dws.web.server.budget import Claim, SharedBudget


@pytest.mark.parametrize(
    ("moves", "part_kib"),
    [
        pytest.param([(64, 0.001)] * 5, 256, id="fast"),
        pytest.param([(16, 0.1)] * 500, 16, id="slow and steady"),
        pytest.param([(256, 0.001)] * 500 + [(256, 1)], 16, id="fast until the socket is full"),
        pytest.param([(16, 8)] + [(16, 0)] * 64, 16, id="a burst after a wait"),
        pytest.param([(16, 45)] + [(64, 0.001)] * 300, 256, id="fast again after a pause"),
    ],
)
def test_part_size_follows_the_speed(moves, part_kib, monkeypatch):
    times = accumulate((took_s for _, took_s in moves), initial=0.0)
    monkeypatch.setattr("dws.web.proxy.memory.monotonic", times.__next__)
    size = PartSize(Claim(SharedBudget(16 * MIB, "full")))
    for size_kib, _ in moves:
        size.moved(size_kib * KIB)
    assert size.size_bytes == part_kib * KIB


def test_fast_bodies_get_smaller_parts_when_memory_runs_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.web.proxy.memory.monotonic", lambda: 0.0)
    budget = SharedBudget(3 * MIB // 2, "full")
    bodies = [PartSize(Claim(budget)) for _ in range(3)]
    for body in bodies:
        body.moved(MIB)
    assert [it.size_bytes // KIB for it in bodies] == [256, 128, 16]
