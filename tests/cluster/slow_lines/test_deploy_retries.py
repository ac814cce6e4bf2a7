"""A deploy's time for retries does not run out while its request makes progress."""

from types import SimpleNamespace

import pytest

from dws.deploy import deploy
from dws.deploy.store import Look
from dws.errors import GatewayUnreachable


@pytest.mark.parametrize(
    ("first_failure_at", "outage_s", "gives_up_at"), [(0, 0, 30), (500, 0, 500), (0, 60, 60), (500, 60, 560)]
)
def test_outage_counts_from_the_first_failure(monkeypatch, first_failure_at, outage_s, gives_up_at):
    now = 0

    def sleep(duration_s):
        nonlocal now
        now += duration_s

    def fail(step):
        sleep(max(0, first_failure_at - now))
        raise GatewayUnreachable("the connection was reset")

    monkeypatch.setattr(deploy, "time", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    with pytest.raises(GatewayUnreachable):
        deploy.take(SimpleNamespace(timeout_s=30, outage_s=outage_s, take=fail), Look())
    assert now == pytest.approx(gives_up_at, abs=1)
