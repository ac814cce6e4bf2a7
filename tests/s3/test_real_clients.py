"""Real S3 clients do their daily work on a cluster with keys, also while its processes are killed.

With DWS_S3_MATRIX=1 each does so by HTTP and by HTTPS, with and without kills, which takes minutes.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import psutil
import pytest

from dws.protocol.limits import MIB
from dws.runtime.processes import Backoff, NodeProcess, tls_flags
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import WEBSERVER, Supervisor
from tests.s3 import daily_work
from tests.s3.daily_work import WITHIN_S, User, program
from tests.waiting import until

pytestmark = pytest.mark.slow

Work = Callable[[User], None]

#: How a client frames and signs a body depends on the scheme. These send all kinds between them.
CALM = [
    (daily_work.restic, "http"),
    (daily_work.rclone, "http"),
    (daily_work.aws_1, "http"),
    (daily_work.aws_2, "https"),
    (daily_work.boto3, "https"),
    (daily_work.s3cmd, "https"),
    (daily_work.s3fs, "http"),
    (daily_work.minio, "https"),
    (daily_work.registry, "http"),
    (daily_work.javascript, "http"),
    (daily_work.javascript_virtual_hosts, "https"),
    (daily_work.pgbackrest, "https"),
    (daily_work.presigned_links, "http"),
]
KILLED = [(daily_work.rclone, "https")]
#: These clients sign with a key from `dws token --s3`, and the others with a named access key.
STATELESS = (daily_work.aws_1, daily_work.s3cmd)
if os.environ.get("DWS_S3_MATRIX"):
    CALM = KILLED = list(product(dict(CALM), ("http", "https")))


class Cluster:
    """With keys, and a door for each scheme, until the stack is left."""

    def __init__(self, stack: ExitStack, directory: Path, balancers: int) -> None:
        self._keys, self._certificate = directory / "keys", directory / "door.pem"
        options = ClusterOptions(
            data=directory, port=0, webservers=3, balancers=balancers, keys=self._keys, restart=False
        )
        self.nodes = stack.enter_context(Supervisor(options))
        _output(
            program("openssl"), "req", "-x509", "-nodes", "-subj", "/CN=door", "-newkey", "rsa:2048",
            "-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost,DNS:*.s3.localhost",
            "-out", self._certificate, "-keyout", directory / "door.key",
        )  # fmt: skip
        self._doors: dict[str, NodeProcess] = {}
        for scheme, tls in (("http", []), ("https", tls_flags(self._certificate, directory / "door.key"))):
            data = directory / scheme
            flags = ["s3", "--balancer", self.nodes.endpoint, "--port", "0", "--keys", str(self._keys), *tls]
            log = data.with_suffix(".log")
            door = NodeProcess(scheme, "s3", [*flags, "--data", str(data)], data, log, Backoff())
            door.start()
            stack.callback(_stop, door)
            self._doors[scheme] = door

    def user(self, home: Path, work: Work, scheme: str) -> User:
        door, bucket = self._doors[scheme], f"{work.__name__.replace('_', '-')}-{scheme}"
        until(lambda: door.announced() or not door.is_running(), "the door is up")
        assert door.is_running(), door.tail()
        if work in STATELESS:
            flags = ["--s3", f"/{bucket}/", "--for", "1h", "--keys", self._keys, "--json"]
            key = json.loads(_output(sys.executable, "-m", "dws", "token", *flags))
            return User(home, door.endpoint, self._certificate, bucket, key["access_key"], key["secret_key"])
        with self.nodes.client(timeout_s=WITHIN_S) as admin:
            made = admin.create_access_key(bucket, write=[bucket])
        return User(home, door.endpoint, self._certificate, bucket, made.key.id, made.secret)


def _output(*command: str | Path) -> bytes:
    return subprocess.check_output(command, timeout=WITHIN_S)


def _stop(door: NodeProcess) -> None:
    door.terminate()
    door.wait(time.monotonic() + WITHIN_S)
    log = door.log.read_text("utf-8")
    assert "Traceback" not in log, log


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory.mktemp("cluster"), balancers=1)


@pytest.mark.parametrize(("work", "scheme"), CALM)
def test_real_client_completes_its_typical_workload(
    cluster: Cluster, tmp_path: Path, work: Work, scheme: str
) -> None:
    work(cluster.user(tmp_path, work, scheme))


@pytest.mark.skipif(not shutil.which("etcd"), reason="there is no etcd (Debian: etcd-server)")
@pytest.mark.parametrize(("work", "scheme"), KILLED)
def test_real_client_survives_the_loss_of_a_web_server_and_the_leader(
    tmp_path: Path, work: Work, scheme: str
) -> None:
    """Amid the first large upload. They stay dead."""
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        cluster = Cluster(stack, tmp_path / "cluster", balancers=3)
        client = stack.enter_context(cluster.nodes.client(timeout_s=WITHIN_S))
        servers = {
            each.name: psutil.Process(each.pid) for each in cluster.nodes.nodes if each.role == WEBSERVER
        }
        before = {name: server.io_counters().write_chars for name, server in servers.items()}

        def writing() -> list[str]:
            return [
                name for name in servers if servers[name].io_counters().write_chars > before[name] + 3 * MIB
            ]

        working = pool.submit(work, cluster.user(tmp_path / "home", work, scheme))
        until(lambda: working.done() or writing(), "a web server takes an upload")
        if victims := writing():
            leader = next(each.name for each in client.status().balancers if each.state == "leading")
            cluster.nodes.kill(victims[0])
            cluster.nodes.kill(leader)
        working.result()
        assert victims
