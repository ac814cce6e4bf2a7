"""Every drill, on real processes: `dws-loadgen drill` as people run it, its exit code and report."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dws.protocol.config import Config
from loadgen.drill.faults import FAULTS
from loadgen.drill.hosts_cluster import HostsCluster
from loadgen.drill.line_cluster import LineCluster

ROOT = Path(__file__).resolve().parents[3]
#: A hung server is dead after 5 s instead of 15.
QUICK = "--set dead_s=5 --threads 3 --large 8MiB"
#: Callers that share clients, in place of two that have their own.
SHARING = "--threads 1 --callers 4"
DRILL = [sys.executable, "-m", "loadgen", "drill"]


#: Drills wait for most of their time: those of a group run side by side.
GROUPS = {
    "a server dies": [f"kill {SHARING}", "wipe", "random --rounds 6"],
    "a server lives and fails": ["hang", "partition --rounds 3", "full-disk"],
    "disks": ["corrupt --set garbage_s=30", "power"],
    "the balancer": ["balancer --rounds 2", "balancer-crash", "balancer-disk"],
    "one of several balancers is gone": [f"leader --rounds 2 {SHARING}", "leader-host"],
    # This drill relays all of the balancers' traffic itself, and starves beside two other clusters.
    "the leader is cut off": ["split --rounds 2"],
    "any process of several balancers' cluster dies": [f"random --rounds 8 --balancers 3 {SHARING}"],
    "a host is switched off": ["hosts --rounds 3"],
    "two hosts cannot talk": ["pair"],
    "a gateway fails": ["gateways"],
}


def drills(*faults: str) -> list[dict[str, Any]]:
    """The reports of drills that pass, run at once."""
    running = [
        subprocess.Popen(
            [*DRILL, "--json", "-", "--fault", *flags.split()],
            cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )
        for flags in faults
    ]  # fmt: skip
    ended = [(*each.communicate(), each.returncode) for each in running]
    for _, said, _ in ended:
        print(said)
    assert [code for _, _, code in ended] == [0] * len(faults)
    return [json.loads(out) for out, _, _ in ended]


def skip_unless_possible(flags: str) -> None:
    fault = FAULTS[flags.partition(" ")[0]]
    if (fault.balancers_least > 1 or "--balancers" in flags) and not shutil.which("etcd"):
        pytest.skip("there is no etcd (Debian: etcd-server)")
    if issubclass(fault.cluster, HostsCluster | LineCluster) and os.geteuid() != 0:
        pytest.skip("hosts of their own take root")


def test_every_fault_has_its_drill() -> None:
    drilled = [flags.split()[0] for group in GROUPS.values() for flags in group]
    assert sorted({*drilled, "busy", "line", "region"}) == sorted(FAULTS)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("group", GROUPS)
def test_drills_pass(group: str, seed: int) -> None:
    """`random --rounds 200` by hand."""
    for flags in GROUPS[group]:
        skip_unless_possible(flags)
    parts = [flags.partition(" ") for flags in GROUPS[group]]
    for report in drills(*(f"{fault} {QUICK} {own} --seed {seed}" for fault, _, own in parts)):
        assert report["passed"]
        assert all(report["shared_operations"].values()) == ("--callers" in report["command"])
        assert report["operations"] > 0 and report["read_back"]["pages"] >= 400
        assert all(each["failed_reads"] == 0 for each in report["rounds"])


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_no_server_is_declared_dead_while_all_cores_are_busy(seed: int) -> None:
    """Longer than it takes to be declared dead. `--seconds 600` by hand."""
    drills(f"busy --seconds {Config().dead_s + 10} --seed {seed}")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_transfers_succeed_over_slow_network_links(seed: int) -> None:
    """`line --rounds 18` by hand: all rates and distances, and how long each may take on an idle machine."""
    skip_unless_possible("line")
    [report] = drills(f"line --line 300KB,300ms --line 4MB,30ms --slower 5 --seed {seed}")
    assert [len(each["transfers"]) for each in report["rounds"]] == [6, 7]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_cluster_survives_the_loss_and_return_of_a_region(seed: int) -> None:
    """`region --rounds 8` by hand: each region in each way, with the leader and without."""
    skip_unless_possible("region")
    if not os.access("/dev/net/tun", os.W_OK):
        pytest.skip("a distance between hosts takes /dev/net/tun")
    [report] = drills(f"region --rounds 2 --pages 80 --large 2MiB --threads 2 --set dead_s=5 --seed {seed}")
    assert report["operations"] > 0 and report["read_back"]["pages"] > 80
    assert [each["near_reads"] > each["far_reads"] for each in report["rounds"]] == [True, True]


@pytest.fixture
def temporary() -> Iterator[Path]:
    """A TMPDIR that no other drill uses. `tmp_path` is too long for Chromium's socket."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("fault", ["busy --seconds 3000", "hosts --minutes 60"])
def test_interrupted_drill_exits_with_130_and_removes_its_directory(fault: str, temporary: Path) -> None:
    """At other moments, and by other signals: test_interrupts.py."""
    skip_unless_possible(fault)
    running = subprocess.Popen(
        [*DRILL, "--seed", "1", "--pages", "40", "--large", "1MiB", "--fault", *fault.split()],
        cwd=ROOT,
        env=os.environ | {"TMPDIR": str(temporary)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert running.stdout is not None
    for line in running.stdout:
        if line.startswith("round 1"):
            break
    running.send_signal(signal.SIGINT)
    out, _ = running.communicate(timeout=60)
    assert running.returncode == 130
    assert (
        "interrupted after 0 rounds; nothing was read back or checked; all processes have been stopped" in out
    )
    assert "read back: 0 pages" not in out
    assert not list(temporary.glob("dws-drill-*"))
