"""One round of the group `three-hosts`: transfers with s5cmd, disk space, memory, and the loss of a host."""

import filecmp
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import chain
from pathlib import Path
from typing import Final

from dws.protocol.limits import MIB
from loadgen.bench import bucket
from loadgen.bench.comparison import in_turn
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.commands import time_command
from loadgen.bench.one_host.servers import s3_environment, s5cmd_command
from loadgen.bench.peers import Missing, find
from loadgen.bench.process_usage import family_memory, peak_family_memory
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files
from loadgen.bench.three_hosts.clusters import HOSTS, Cluster, DwsCluster, MinIOCluster
from loadgen.bench.three_hosts.host_loss import lose_leader
from loadgen.drill.lan import Lan
from loadgen.drill.links import NotPossible

#: The end of each row's key, and the row's value.
_Figures = Iterator[tuple[str, float]]

_BUCKET: Final = f"s3://{bucket.NAME}"
_WORKERS: Final = 32
_LOSS_REQUESTS: Final = 100
_SMALL_LOSS_REQUESTS: Final = 10


class _Transfers:
    """Uploads through one follower and downloads through the other, whose cache has not seen the objects."""

    def __init__(self, run: Run, cluster: Cluster, s5cmd: str, directory: Path) -> None:
        self._run = run
        self._cluster = cluster
        self._program = s5cmd
        self._directory = directory
        self._upload_host, self._download_host = sorted(set(HOSTS) - {cluster.leader()})

    def measure(self) -> _Figures:
        hosts = [[("host", self._cluster.pid(host))] for host in HOSTS]
        yield "idle-memory", max(family_memory(host).total() for host in hosts) / MIB
        self._s5cmd(self._upload_host, "mb", _BUCKET)
        self._copy_folder("warm-up")
        with ExitStack() as samplers:
            peaks = [samplers.enter_context(peak_family_memory(host)) for host in hosts]
            for name in ("small", "large"):
                sizes = [file.stat().st_size for file in (self._directory / name).iterdir()]
                amount = len(sizes) if name == "small" else sum(sizes)
                before_bytes = self._cluster.disk_bytes()
                upload_s, download_s = self._copy_folder(name)
                yield f"{name}-up", amount / upload_s
                yield f"{name}-down", amount / download_s
                yield f"{name}-disk", (self._cluster.disk_bytes() - before_bytes) / sum(sizes)
        yield "peak-memory", max(peak.total_bytes for peak in peaks) / MIB

    def _copy_folder(self, name: str) -> tuple[float, float]:
        """Return the seconds for the upload of a folder, and for its download."""
        folder, downloads = self._directory / name, self._directory / "downloads"
        upload_s = self._s5cmd(self._upload_host, "cp", f"{folder}/", f"{_BUCKET}/{name}/")
        download_s = self._s5cmd(self._download_host, "cp", f"{_BUCKET}/{name}/*", f"{downloads}/")
        _, different, missing = filecmp.cmpfiles(folder, downloads, os.listdir(folder), shallow=False)
        if different or missing:
            raise DriverFailed(f"{len(different)} downloaded files differ, and {len(missing)} are missing")
        shutil.rmtree(downloads)
        return upload_s, download_s

    def _s5cmd(self, host: int, *arguments: str) -> float:
        endpoint = self._cluster.endpoint(host)
        command = [*s5cmd_command(self._program, endpoint), f"--numworkers={_WORKERS}", *arguments]
        elapsed_s, _ = time_command(self._run, command, s3_environment(endpoint, self._directory))
        return elapsed_s


def _measure_loss(run: Run, cluster: Cluster) -> _Figures:
    with run.watched():
        reads, writes = lose_leader(cluster, _SMALL_LOSS_REQUESTS if run.result.small else _LOSS_REQUESTS)
    for kind, outcomes in (("read", reads), ("write", writes)):
        errors = [outcome.error for outcome in outcomes if outcome.error]
        yield f"{kind}-wait", max(outcome.wait_s for outcome in outcomes)
        yield f"{kind}-failed", len(errors)
        if errors:
            run.say(f"  (the last failure was {errors[-1]})")


def measure_three_hosts(run: Run, directory: Path) -> None:
    run.say("three hosts in network namespaces: dws, and MinIO")
    s5cmd = find("s5cmd", "conda-forge package s5cmd")
    write_random_files(directory / "warm-up", _WORKERS, run.sizes.page_bytes)
    write_random_files(directory / "small", run.sizes.pages // 5, run.sizes.page_bytes)
    write_random_files(directory / "large", 1, run.sizes.large_bytes // 2, ".bin")
    kinds: list[tuple[str, type[Cluster]]] = [("dws", DwsCluster), ("minio", MinIOCluster)]
    for side, kind in in_turn(run, kinds):
        if not any(key.startswith(f"{side}3-") for key in run.keys):
            continue
        try:
            with closing(Lan()) as lan, kind(run, lan, directory / side) as cluster:
                transfers = _Transfers(run, cluster, s5cmd, directory)
                for row, value in chain(transfers.measure(), _measure_loss(run, cluster)):
                    run.note(f"{side}3-{row}", value)
        except NotPossible as error:
            raise Missing(str(error)) from error
