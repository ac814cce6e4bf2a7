"""The demos themselves, as a user runs them: several processes, and a fault that is mended.

That they leave no process behind, each test's fixtures check.
"""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from patterns.demos.index import NAMES
from patterns.mutex.group import ALGORITHMS

ROOT = Path(__file__).resolve().parents[3]

#: What a demo must have told, in this order; with a fault.
TOLD = {
    "request_reply": ["replied", "kills server", "expired", "again': replied", "counted and dropped"],
    "heartbeat": [
        "red is suspect",
        "red is dead",
        "red is alive",
        "kills blue",
        "stale-incarnation",
        "blue is alive; only its",
    ],
    "jobs": ["kills left", "with start number 2", "8 jobs done"],
    "transfer": ["kills first", "switches source from first to second", "the digest is right"],
    "snapshot": ["is in sync", "resending them", "starting a resync", "1 of 8 parts differ", "ends in sync"],
    "fair": ["sends 3000 requests/s", "upload:", "2 workers, as at the beginning"],
    "pool": [
        "kills left",
        "pauses right",
        "right is lost",
        "24 of 24 callers",
        "right is alive",
        "responses are dropped",
        "middle is idle",
        "36 of 36 callers",
    ],
    "mutex": [
        words
        for algorithm in ALGORITHMS
        for words in (f"--- {algorithm}:", "pauses", "rejects member-", "kills", "acquisitions;")
    ],
    "rendezvous": ["kills middle", "keys move from middle to", "300 of 300 found"],
}

pytestmark = pytest.mark.slow


def demo(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "patterns", "demo", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    return done.stdout


@pytest.mark.parametrize("name", NAMES)
def test_demo_completes_and_reports_its_recovery_from_a_fault(name: str) -> None:
    # Side by side: a demo waits for most of its time.
    with ThreadPoolExecutor() as pool:
        undisturbed = pool.submit(demo, name)
        told = demo(name, "--fault")
    assert "started" in undisturbed.result()
    assert "kills" not in undisturbed.result()
    at = 0
    for words in TOLD[name]:
        found = told.find(words, at)
        assert found >= 0, f"{words!r} was not told after {told[:at][-60:]!r} in:\n{told}"
        at = found


def test_heartbeat_demo_reports_a_slowly_restarting_peer_as_alive(tmp_path: Path) -> None:
    slow = tmp_path / "python"
    slow.write_text(f'#!/bin/sh\ncase "$*" in *" 2") sleep 2;; esac\nexec {sys.executable} "$@"\n', "utf-8")
    slow.chmod(0o700)
    program = (
        f"import sys; sys.executable = {str(slow)!r}; from patterns.demos.heartbeat import run; run(True)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert done.stdout.splitlines()[-1].endswith("blue is alive; only its heartbeats since the restart count")


def test_child_processes_exit_when_their_demo_is_killed() -> None:
    """The fixture that looks for processes left behind waits for them."""
    psutil = pytest.importorskip("psutil")
    process = subprocess.Popen(
        [sys.executable, "-m", "patterns", "demo", "heartbeat"], cwd=ROOT, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    for line in process.stdout:
        if "is new: alive" in line:
            break
    children = psutil.Process(process.pid).children()
    assert len(children) == 3
    os.kill(process.pid, signal.SIGKILL)
    process.wait()
    process.stdout.close()
    _, alive = psutil.wait_procs(children, timeout=60)
    assert alive == []
