"""A fault that passes costs no file, and needs no command. See passing.py for how to repeat a round."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from dws.runtime.files.store_directory import SyncFailed, allocate, sync_file
from dws.supervisor.etcd_members import EtcdMember, serve_arguments
from tests.cluster.damage.checks import Checks
from tests.cluster.damage.passing import VolumeStage, draw, parse, play_on_one_cluster
from tests.cluster.damage.volumes import Volume, missing_requirements
from tests.support.launcher.commands import finish, spawn_dws
from tests.support.launcher.hosts import Host
from tests.support.ports import free_ports
from tests.support.waiting import WITHIN_S, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(missing_requirements()), reason=f"needs {', '.join(missing_requirements())}"),
]


@pytest.mark.parametrize(
    ("hosts", "faults"), [(1, "reads full reader writes"), (1, "syncs"), (3, "frozen")], ids=str
)
def test_hosts_recover_from_a_passing_fault(tmp_path: Path, hosts: int, faults: str) -> None:
    options = parse(
        [str(tmp_path), f"--hosts={hosts}", "--host=1", "--seconds=2", "--flaps=0", "--writers=3"]
    )
    draws = [draw(number, options)._replace(fault=it) for number, it in enumerate(faults.split(), 1)]
    assert play_on_one_cluster(options, draws) == 0


@pytest.mark.release
@pytest.mark.parametrize("hosts", [1, 2, 3])
@pytest.mark.parametrize("fault", ["reads", "writes", "syncs", "frozen", "full", "reader"])
def test_hosts_recover_from_a_long_or_flapping_fault(
    tmp_path: Path, seed: int, hosts: int, fault: str
) -> None:
    options = parse([str(tmp_path), f"--hosts={hosts}", f"--fault={fault}", f"--seed={seed}"])
    long, flapping = draw(1, options), draw(2, options)
    draws = [long._replace(duration_s=120, flaps=False), flapping._replace(duration_s=20, flaps=True)]
    assert play_on_one_cluster(options, draws) == 0


@pytest.mark.release
def test_drill_notices_a_lost_and_a_revived_file(tmp_path: Path) -> None:
    with closing(VolumeStage(tmp_path, 1, "ext4")) as stage:
        stage.begin()
        checks, outcomes = Checks(stage, stage.contents, WITHIN_S), stage.contents.outcomes
        stage.admin.put({"/busy/removed": b"old"})
        for name, content, problem in ("/busy/stored", b"new", "lost"), ("/busy/removed", None, "back"):
            outcomes[name] = [content]
            with pytest.raises(AssertionError, match=f"{name} is {problem}"):
                checks.wait_until_healthy()
            del outcomes[name]


def test_volume_is_released_although_another_namespace_has_copied_its_mount(tmp_path: Path) -> None:
    with ExitStack() as outer, ExitStack() as stack:
        Volume(Host(tmp_path / "host", "127.0.0.1"), "ext4", stack)
        command = ["unshare", "--mount", "sh", "-c", "echo; read line"]
        other = outer.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert other.stdout.readline()
        stack.close()
        assert str(tmp_path) not in Path(f"/proc/{other.pid}/mounts").read_text()


def test_data_that_a_failed_sync_has_dropped_is_not_read_from_the_cache(tmp_path: Path) -> None:
    """Otherwise the next start would replay it, and take it for durable after a successful sync."""
    with ExitStack() as stack:
        volume = Volume(host := Host(tmp_path / "host", "127.0.0.1"), "xfs", stack)
        allocate(path := host.directory.path / "log", 8192)
        with path.open("r+b", buffering=0) as file:
            file.write(b"never on the disk")
            with volume.fault("syncs"), pytest.raises(SyncFailed):
                sync_file(file.fileno(), path)
            sync_file(file.fileno(), path)
        replayed = path.read_bytes()
        volume.remount()
        assert replayed == path.read_bytes() == bytes(8192)


def test_etcd_member_does_not_build_on_a_log_entry_that_a_failed_sync_has_dropped(tmp_path: Path) -> None:
    """After the next reboot, the gap in its log would cost the member all later entries."""
    with ExitStack() as stack:
        volume = Volume(host := Host(tmp_path / "host", "127.0.0.1"), "xfs", stack)
        port, peer_port = free_ports(2)
        arguments = serve_arguments(EtcdMember("one", port, peer_port), f"one=http://127.0.0.1:{peer_port}")

        def put(key: str, value: str = "") -> bool:
            command = ["etcdctl", f"--endpoints=127.0.0.1:{port}", "--command-timeout=2s", "put", key, value]
            return not subprocess.run(command, capture_output=True, check=False).returncode

        @contextmanager
        def member() -> Iterator[None]:
            with spawn_dws("serve", *arguments, "--data", host.directory.path / "etcd") as process:
                try:
                    until(lambda: process.poll() or put("started"), "etcd accepts writes")
                    assert not process.poll(), process.stderr.read()[-2000:]
                    yield
                finally:
                    process.kill()

        with member(), volume.fault("syncs"):
            assert not put("dropped", "x" * 50_000)
        with member():
            assert put("acknowledged", "durable")
        volume.remount()
        with member():
            command = ["etcdctl", f"--endpoints=127.0.0.1:{port}", "get", "acknowledged"]
            assert b"durable" in subprocess.check_output(command)


@pytest.mark.parametrize("role", ["balancer", "webserver"])
def test_node_that_cannot_write_names_its_disk(tmp_path: Path, role: str) -> None:
    with ExitStack() as stack:
        volume = Volume(host := Host(tmp_path / "host", "127.0.0.1"), "ext4", stack)
        data = host.directory.path / role
        with volume.fault("writes"):
            node = spawn_dws("serve", role, "--name=one", "--port=0", "--data", data, env=host.variables)
            assert f"the disk of {data} has failed" in finish(node, check=False).stderr
