"""The limits of containers and systemd units, in the layouts of cgroup v1 and v2."""

from pathlib import Path

import pytest

from dws.protocol.limits import GIB
from dws.runtime import cgroups
from dws.settings.parsers import parse_workers

V1 = "4:memory:/docker/abc\n3:cpu,cpuacct:/docker/abc\n2:cpuset:/\n0::/\n"
V2 = "0::/system.slice/dws.service\n"


@pytest.fixture(autouse=True)
def large_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroups.os, "sched_getaffinity", lambda _pid: set(range(16)))
    monkeypatch.setattr(cgroups.os, "sysconf", {"SC_PHYS_PAGES": 64, "SC_PAGE_SIZE": GIB}.get)


@pytest.mark.parametrize(
    ("membership", "files", "cores", "memory_gib"),
    [
        (None, {}, 16, 64),
        ("0::/\n", {"cpu.max": "max 100000", "memory.max": "max"}, 16, 64),
        ("0::/\n", {"cpu.max": "150000 100000", "memory.max": 2 * GIB}, 2, 2),
        ("0::/\n", {"cpu.max": "10000 100000"}, 1, 64),
        ("0::/\n", {"cpu.max": "9900000 100000"}, 16, 64),
        (V2, {"system.slice/dws.service/cpu.max": "8 2", "system.slice/cpu.max": "6 2"}, 3, 64),
        (V1, {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100_000}, 16, 64),
        (V1, {"cpu/cpu.cfs_quota_us": 200_000, "cpu/cpu.cfs_period_us": 100_000}, 2, 64),
        (V1, {"memory/docker/abc/memory.limit_in_bytes": GIB, "memory/memory.limit_in_bytes": 2**63}, 16, 1),
    ],
)
def test_usable_cores_and_memory_follow_the_lowest_limit(
    tmp_path: Path, membership, files, cores: int, memory_gib: int
) -> None:
    files = {f"sys/fs/cgroup/{name}": f"{text}\n" for name, text in files.items()}
    for name, text in (files | ({"proc/self/cgroup": membership} if membership else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
    assert cgroups.usable_cores(tmp_path) == cores
    assert cgroups.usable_memory_bytes(tmp_path) == memory_gib * GIB


@pytest.mark.parametrize(("cores", "memory_gib", "workers"), [(2, 64, 2), (16, 3, 3)])
def test_auto_workers_follow_the_limits(monkeypatch, cores: int, memory_gib: int, workers: int) -> None:
    monkeypatch.setattr(cgroups, "usable_cores", lambda: cores)
    monkeypatch.setattr(cgroups, "usable_memory_bytes", lambda: memory_gib * GIB)
    assert parse_workers("auto") == workers
