"""Real S3 clients do their daily work on a cluster with keys, also while its processes are killed.

With DWS_S3_MATRIX=1 each does so by HTTP and by HTTPS, with and without kills, which takes minutes.
"""

import json
import os
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import psutil
import pytest

from dws.protocol.limits import MIB
from dws.runtime.processes import tls_flags
from loadgen.bench.self_signed import self_signed
from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.s3 import daily_work
from tests.web.s3.daily_work import User
from tests.web.s3.sender import separate_gateway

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
IN_EVERY_RUN = (daily_work.restic, daily_work.rclone, daily_work.aws_1)
KILLED = [(daily_work.rclone, "https")]
#: These clients sign with a key from `dws token --s3`, and the others with a named access key.
STATELESS = (daily_work.aws_1, daily_work.s3cmd)
if os.environ.get("DWS_S3_MATRIX"):
    CALM = KILLED = list(product(dict(CALM), ("http", "https")))


@pytest.fixture(scope="module")
def tls_pair(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    return self_signed(tmp_path_factory.mktemp("tls") / "s3", "127.0.0.1", "localhost", "*.s3.localhost")


@pytest.fixture(scope="module")
def urls(cluster: Cluster, tls_pair) -> Iterator[dict[str, str]]:
    with separate_gateway(cluster, *tls_flags(*tls_pair)) as secure_url:
        yield {"http": cluster.s3, "https": secure_url}


def new_user(cluster: Cluster, home: Path, url: str, certificate: Path, work: Work) -> User:
    bucket = f"{work.__name__.replace('_', '-')}-{url.partition(':')[0]}"
    if work in STATELESS:
        key = json.loads(cluster.command("token", "--s3", f"/{bucket}/", "--for", "1h", "--json").stdout)
        return User(home, url, certificate, bucket, key["access_key"], key["secret_key"])
    made = cluster.admin.create_access_key(bucket, write=[bucket])
    return User(home, url, certificate, bucket, made.key.id, made.secret)


def marked(cases: list[tuple[Work, str]]) -> list:
    return [pytest.param(*it, marks=() if it[0] in IN_EVERY_RUN else pytest.mark.release) for it in cases]


@pytest.mark.parametrize(("work", "scheme"), marked(CALM))
def test_real_client_completes_its_typical_workload(
    cluster: Cluster, urls, tls_pair, tmp_path: Path, work: Work, scheme: str
) -> None:
    work(new_user(cluster, tmp_path, urls[scheme], tls_pair[0], work))


@pytest.mark.skipif(not shutil.which("etcd"), reason="there is no etcd (Debian: etcd-server)")
@pytest.mark.parametrize(("work", "scheme"), marked(KILLED))
def test_real_client_survives_the_loss_of_a_web_server_and_the_leader(
    tls_pair, tmp_path: Path, work: Work, scheme: str
) -> None:
    """Both die during the first large upload, and stay dead."""
    flags = ("--balancers", 3, "--restart", "never", "--keys")
    with (
        launch(tmp_path / "cluster", *flags, layout=SupervisedCluster, webservers=3) as cluster,
        separate_gateway(cluster, *(tls_flags(*tls_pair) if scheme == "https" else ())) as url,
        ThreadPoolExecutor(1) as pool,
    ):
        servers = {name: psutil.Process(cluster.node(name)["pid"]) for name in cluster.servers()}
        before = {name: server.io_counters().write_chars for name, server in servers.items()}

        def writing() -> list[str]:
            return [
                name for name in servers if servers[name].io_counters().write_chars > before[name] + 3 * MIB
            ]

        working = pool.submit(work, new_user(cluster, tmp_path / "home", url, tls_pair[0], work))
        until(lambda: working.done() or writing(), "a web server takes an upload")
        if victims := writing():
            leader = next(each.name for each in cluster.admin.status().balancers if each.state == "leading")
            servers[victims[0]].kill()
            psutil.Process(cluster.node(leader)["pid"]).kill()
        working.result()
        assert victims
