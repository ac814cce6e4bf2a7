"""Benchmarks of large S3 objects: multipart uploads and ranged downloads, against dws and `weed s3`.

Every object is downloaded and its SHA-256 is checked before a download is timed. Each measurement starts
with a new cluster.
"""

import hashlib
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from dws.supervisor.node_group import WEBSERVER
from loadgen.bench import table
from loadgen.bench.bucket import Bucket
from loadgen.bench.driving import DriverFailed, Measured
from loadgen.bench.large_object import LargeObject
from loadgen.bench.process_usage import Nodes, peak_private_bytes, written_bytes
from loadgen.bench.quiet import cpu_of
from loadgen.bench.run import Run
from loadgen.bench.s3 import dws_bucket, weed_bucket
from loadgen.bench.stages import Stages, nodes_of

_KEY: Final = "large"
_COPIES: Final = 2
#: The huge object is this many times as large as the others.
_HUGE_FACTOR: Final = 10
#: SeaweedFS creates a bucket's volumes during its first writes.
_WARM_UP_OBJECTS: Final = 100


class _Transfers:
    """The transfers of one object to and from a new bucket. The rows' keys start with `prefix`."""

    def __init__(self, run: Run, prefix: str, bucket: Bucket, nodes: Nodes, size_bytes: int) -> None:
        self._run = run
        self._prefix = prefix
        self._bucket = bucket
        self._nodes = nodes
        self._content = LargeObject(size_bytes)
        bucket.ask("PUT", "")
        for number in range(_WARM_UP_OBJECTS):
            bucket.ask("PUT", f"warm-up/{number}", os.urandom(run.sizes.page_bytes))

    def measure(self) -> None:
        with self._timed(f"{self._prefix}-up"):
            parts_s, completion_s = self._bucket.upload(_KEY, self._content)
        _note(self._run, f"{self._prefix}-parts", parts_s)
        _note(self._run, f"{self._prefix}-completion", completion_s)
        self._verify()
        if self._run.wants(key := f"{self._prefix}-down"):
            with self._timed(key):
                self._bucket.download(_KEY, self._content.part_offsets, lambda data: None)

    def _verify(self) -> None:
        content, uploaded, downloaded = self._content, hashlib.sha256(), hashlib.sha256()
        for offset in content.part_offsets:
            uploaded.update(content.part(offset))
        self._bucket.download(_KEY, content.part_offsets, downloaded.update)
        if downloaded.digest() != uploaded.digest():
            digests = f"{downloaded.hexdigest()}, expected {uploaded.hexdigest()}"
            raise DriverFailed(f"the downloaded object has the SHA-256 {digests}")

    @contextmanager
    def _timed(self, key: str) -> Iterator[None]:
        """Record the rate of the transfer in the block, and each process's CPU time."""
        os.sync()
        with self._run.watched():
            before, began_s = self._cpu_s(), time.monotonic()
            yield
            elapsed_s, after = time.monotonic() - began_s, self._cpu_s()
        size_bytes = self._content.size_bytes
        cpu = {name: (used_s - before[name]) * 1e6 / size_bytes for name, used_s in after.items()}
        _note(self._run, key, size_bytes / elapsed_s, Measured(0.0, 0, cpu))

    def _cpu_s(self) -> dict[str, float]:
        return cpu_of(self._nodes) | {"client": time.process_time()}


def _note(run: Run, key: str, value: float, measured: Measured | None = None) -> None:
    if run.wants(key):
        run.note(key, value, measured)


def measure_with_keys(run: Run, place: Path) -> None:
    run.say("a large object in dws over S3, with keys: 1 S3 gateway, 2 web servers")
    with dws_bucket(run, place) as (bucket, running):
        transfers = _Transfers(run, "s3", bucket, nodes_of(running), run.sizes.large_bytes)
        servers = [node.pid for node in running.nodes if node.role == WEBSERVER]
        before_bytes = sum(map(written_bytes, servers))
        transfers.measure()
        # This is read after the downloads, so that it includes writes that follow the completion.
        total_bytes = sum(map(written_bytes, servers)) - before_bytes
        _note(run, "s3-written", total_bytes / _COPIES / run.sizes.large_bytes)


def measure_without_keys(run: Run, place: Path) -> None:
    run.say("a large object in dws over S3, without keys")
    with dws_bucket(run, place, with_keys=False) as (bucket, running):
        _Transfers(run, "s3-plain", bucket, nodes_of(running), run.sizes.large_bytes).measure()


def measure_weed(run: Run, place: Path) -> None:
    run.say("a large object in SeaweedFS over S3")
    with weed_bucket(run, place) as (bucket, weed):
        _Transfers(run, "weed-s3", bucket, weed.nodes, run.sizes.large_bytes).measure()


def measure_huge(run: Run, place: Path) -> None:
    for prefix, factor in (("s3-usual", 1), ("s3-huge", _HUGE_FACTOR)):
        size_bytes = factor * run.sizes.large_bytes
        run.say(f"peak memory with an object of {size_bytes:,} bytes in dws over S3, with keys")
        (directory := place / prefix).mkdir()
        with (
            dws_bucket(run, directory) as (bucket, running),
            peak_private_bytes([(node.role, node.pid) for node in running.nodes]) as peaks,
        ):
            _Transfers(run, prefix, bucket, nodes_of(running), size_bytes).measure()
        for role, peak_bytes in peaks.items():
            _note(run, f"{prefix}-{role}", peak_bytes / 1e6)


S3_TRANSFER_STAGES: Final[Stages] = (
    (tuple(table.S3_LARGE), measure_with_keys),
    (tuple(table.S3_LARGE_PLAIN), measure_without_keys),
    (tuple(table.S3_LARGE_WEED), measure_weed),
    (tuple(table.S3_HUGE), measure_huge),
)
