"""For the tests of a client that nobody answers."""

from types import SimpleNamespace

import pytest

from dws.sdk import calls, transfers
from dws.sdk.transport import dispatcher, thread_runner
from patterns.zeromq.readiness import Readiness

#: A wait ends a little after its time.
LATE_S = 0.001


@pytest.fixture
def silence(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever clients of this test wait for, it does not come, and their time passes at once."""
    now_s = 1000.0

    def listen(_readiness: Readiness, _found: object, timeout_s: float) -> list[object]:
        nonlocal now_s
        now_s += timeout_s + LATE_S
        return []

    for module in (calls, dispatcher, thread_runner, transfers):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(Readiness, "listen", listen)
