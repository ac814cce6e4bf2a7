"""The file in which a node remembers the balancers."""

from contextlib import closing
from pathlib import Path

import pytest

from dws.client.balancers import Learned
from dws.sdk.transport.balancer_watch import FILE_NAME, BalancerMemory

LEARNED = Learned(b"c" * 16, ("tcp://b:5600",))


def test_saved_balancers_apply_only_to_the_same_setting(tmp_path: Path) -> None:
    with closing(BalancerMemory(tmp_path, "tcp://a:5600")) as memory:
        memory.save(LEARNED, 0.0)
    assert BalancerMemory(tmp_path, "tcp://a:5600").saved == LEARNED
    assert BalancerMemory(tmp_path, "tcp://elsewhere:5600").saved == Learned()


def test_unusable_file_causes_only_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / FILE_NAME).write_bytes(b"\xff{")
    assert BalancerMemory(tmp_path, "tcp://a:5600").saved == Learned()
    with closing(BalancerMemory(tmp_path / "missing", "tcp://a:5600")) as memory:
        memory.save(LEARNED, 0.0)
    assert "ignoring" in caplog.text and "cannot save" in caplog.text
