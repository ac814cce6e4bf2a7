"""A slot keeps its worker running, and a failure to start one worker does not stop the others."""

import logging
import signal
from pathlib import Path

import pytest

from dws.runtime.prefork import WorkerSlot, supervise_slots
from tests.support.waiting import until

LOG = logging.getLogger(__name__)


def script(path: Path, text: str) -> list[str]:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return [str(path)]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_worker_that_cannot_be_restarted_is_retried_while_the_others_run(tmp_path, caplog, is_replaced):
    slots = [WorkerSlot(script(tmp_path / name, "exec sleep 600"), name, LOG) for name in ("a", "b")]
    with supervise_slots(slots) as poll:
        [first], [other] = (slot.processes for slot in slots)
        (tmp_path / "a").chmod(0o644)
        if is_replaced:
            slots[0].replace()
        else:
            first.send_signal(signal.SIGKILL)
        until(lambda: poll() == 0 and "a cannot be started" in caplog.text, "the restart has failed")
        (tmp_path / "a").chmod(0o755)
        until(lambda: poll() == 0 and slots[0].is_running(), "the worker runs again")
        assert slots[1].processes == [other] and other.poll() is None


def test_usage_error_is_returned_only_for_the_first_run_of_a_worker(tmp_path, caplog):
    with supervise_slots([WorkerSlot(script(tmp_path / "a", "exit 2"), "a", LOG)]) as poll:
        assert until(poll, "the worker has exited") == 2 and not caplog.text
        assert (
            until(lambda: poll() or "exited with status 2; restarting it" in caplog.text, "a retry") is True
        )
