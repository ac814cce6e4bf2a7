"""The limits of containers and systemd units, in the layouts of cgroup v1 and v2."""

from pathlib import Path

import pytest

from dws.protocol.limits import GIB, MIB
from dws.runtime import cgroups
from dws.settings.parsers import parse_workers

V1 = "4:memory:/docker/abc\n3:cpu,cpuacct:/docker/abc\n2:cpuset:/\n0::/\n"
V2 = "0::/system.slice/dws.service\n"


@pytest.fixture(autouse=True)
def large_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroups.os, "sched_getaffinity", lambda _pid: set(range(16)))
    monkeypatch.setattr(cgroups.os, "sysconf", {"SC_PHYS_PAGES": 64, "SC_PAGE_SIZE": GIB}.get)


def write_cgroups(root: Path, membership: str | None, files: dict[str, object]) -> None:
    files = {f"sys/fs/cgroup/{name}": f"{text}\n" for name, text in files.items()}
    for name, text in (files | ({"proc/self/cgroup": membership} if membership else {})).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, "utf-8")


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
    write_cgroups(tmp_path, membership, files)
    assert cgroups.usable_cores(tmp_path) == cores
    assert cgroups.usable_memory_bytes(tmp_path) == memory_gib * GIB


@pytest.mark.parametrize(
    ("meminfo", "limit", "memory_gib"),
    [
        ("MemTotal:        2097152 kB\nMemFree:          173640 kB\n", "max", 2),
        ("MemTotal:        2097152 kB\n", GIB, 1),
        ("MemTotal:              0 kB\n", "max", 64),
        ("", "max", 64),
    ],
)
def test_usable_memory_follows_the_meminfo_of_an_lxc_container(tmp_path: Path, meminfo, limit, memory_gib):
    write_cgroups(tmp_path, V2, {"memory.max": "max", "system.slice/dws.service/memory.max": limit})
    (tmp_path / "proc/meminfo").write_text(meminfo)
    assert cgroups.usable_memory_bytes(tmp_path) == memory_gib * GIB


@pytest.mark.parametrize(("cores", "memory_gib", "workers"), [(2, 64, 2), (16, 3, 3)])
def test_auto_workers_follow_the_limits(monkeypatch, cores: int, memory_gib: int, workers: int) -> None:
    monkeypatch.setattr(cgroups, "usable_cores", lambda: cores)
    monkeypatch.setattr(cgroups, "usable_memory_bytes", lambda: memory_gib * GIB)
    assert parse_workers("auto") == workers


FULL_CACHE_V1 = {
    "memory/memory.limit_in_bytes": 512 * MIB,
    "memory/memory.stat": f"total_cache {212 * MIB}\ntotal_rss {300 * MIB}\ntotal_mapped_file {200 * MIB}",
    "memory/memory.oom_control": "under_oom 0\noom_kill 2",
}
FULL_CACHE_V2 = {
    "system.slice/memory.max": 512 * MIB,
    "system.slice/memory.stat": f"anon {290 * MIB}\nfile {222 * MIB}\nshmem {10 * MIB}",
    "system.slice/memory.events": "oom_kill 9",
    "system.slice/dws.service/memory.max": "max",
    "system.slice/dws.service/memory.events": "oom 5\noom_kill 2",
}


@pytest.mark.parametrize(("membership", "files"), [(V1, FULL_CACHE_V1), (V2, FULL_CACHE_V2)])
def test_scarcest_memory_counts_cached_files_as_available(tmp_path: Path, membership, files) -> None:
    write_cgroups(tmp_path, membership, files)
    assert cgroups.out_of_memory_kills(tmp_path) == 2
    assert cgroups.scarcest_memory(tmp_path) is None
    for machine_mib, expected in [(600, (512 * MIB, 212 * MIB, True)), (50, (GIB, 50 * MIB, False))]:
        text = f"MemTotal:  1048576 kB\nMemFree:  1 kB\nMemAvailable:  {machine_mib << 10} kB\n"
        (tmp_path / "proc/meminfo").write_text(text)
        assert cgroups.scarcest_memory(tmp_path) == expected
