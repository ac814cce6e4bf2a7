"""`Observer.request` can be called and overridden with or without `body` and `asker`."""

import pytest

from dws.sim import fuzz
from dws.sim.environment.observer import SimObserver
from dws.sim.environment.options import Options
from dws.sim.oracle import Oracle


@pytest.mark.parametrize("base", [SimObserver, Oracle])
def test_an_override_may_take_three_arguments(base: type[SimObserver]) -> None:
    nodes: set[str] = set()

    class Recorder(base):
        def request(self, node: str, endpoint: str, request_id: int) -> None:
            super().request(node, endpoint, request_id)
            nodes.add(node)

    verdict = fuzz.run(1, Options(servers=2, clients=1, seconds=1.0), Recorder())
    assert verdict.kind == fuzz.OK, verdict.text
    assert "client-1" in nodes
