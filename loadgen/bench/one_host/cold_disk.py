"""Uploads to a slow disk, and reads of files that are not in memory: dws, and Caddy plus MinIO."""

import asyncio
import os
import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from dws.protocol.limits import KIB, MIB
from loadgen.bench import bucket, table
from loadgen.bench.one_host.checked_requests import Request, time_requests
from loadgen.bench.one_host.people import get_request
from loadgen.bench.one_host.servers import s3_environment, s5cmd_command
from loadgen.bench.one_host.side_by_side import Side, side_by_side
from loadgen.bench.one_host.slow_disk import slow_disk
from loadgen.bench.peers import find, output_of
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files
from loadgen.bench.stages import Stages

_PAGE_IMAGES: Final = 40
_S3_CONNECTIONS: Final = 32
_RANGE_CONNECTIONS: Final = 16
_RANGE_BYTES: Final = 16 * KIB
#: With --small, the numbers of files and the size of the large object are divided by this.
_SMALL_DIVISOR: Final = 15

#: A job returns its duration in seconds.
_Job = Callable[[Side], float]


class Folder(NamedTuple):
    """Files of one size. A job reads `reads` of them, or that many ranges of a single file."""

    files: int
    size_bytes: int
    reads: int

    def scaled(self, run: Run) -> "Folder":
        divisor = _SMALL_DIVISOR if run.result.small else 1
        if self.files == 1:
            return Folder(1, self.size_bytes // divisor, self.reads // divisor)
        return Folder(self.files // divisor, self.size_bytes, self.reads // divisor)

    def write(self, directory: Path) -> list[Path]:
        return write_random_files(directory, self.files, self.size_bytes)


SITE: Final = Folder(3_000, 60_000, 600)
LARGE: Final = Folder(1, 400 * MIB, 150)
_THUMBNAILS: Final = Folder(2_000, 60_000, 600)
_PHOTOS: Final = Folder(200, 700_000, 200)


def measure_cold_jobs(delay_ms: int, run: Run, directory: Path) -> None:
    run.say(f"a cold disk with {delay_ms} ms per access: a dws host, and Caddy plus MinIO")
    with slow_disk(directory, delay_ms) as disk:
        s5cmd = find("s5cmd", "conda-forge package s5cmd")

        def keys_of(job: str, side: str) -> tuple[str, str]:
            return f"{side}-{delay_ms}ms-{job}", f"{side}-{delay_ms}ms-{job}-mb"

        def is_wanted(job: str) -> bool:
            return run.wants(*keys_of(job, "host"), *keys_of(job, "peers"))

        site, site_path = SITE.scaled(run), disk.path / "root" / "site"
        jobs: dict[str, _Job] = {}
        if is_wanted("page"):
            images = random.Random(1).sample(site.write(site_path), site.reads)
            jobs["page"] = partial(_load_pages, {image.name: image.read_bytes() for image in images})
        else:
            site._replace(files=1).write(site_path)
        for name, full_size in (("thumbs", _THUMBNAILS), ("photos", _PHOTOS), ("large", LARGE)):
            folder = full_size.scaled(run)
            if is_wanted(f"{name}-up") or is_wanted(f"{name}-down"):
                files = folder.write(directory / name)
                jobs[f"{name}-up"] = partial(_upload, s5cmd, directory / name)
                read = _read_ranges if full_size is LARGE else _read_objects
                if is_wanted(f"{name}-down"):
                    jobs[f"{name}-down"] = partial(read, files, folder.reads)
        with side_by_side(run, disk.path, site_path) as sides:
            for name, job in jobs.items():
                for side in sides:
                    disk.evict()
                    with run.watched():
                        before_mb = disk.read_mb()
                        figures = 1000 * job(side), disk.read_mb() - before_mb
                    for key, figure in zip(keys_of(name, side.name), figures, strict=True):
                        if run.wants(key):
                            run.note(key, figure)


def _upload(s5cmd: str, folder: Path, side: Side) -> float:
    # A real client would run on another machine, and take no CPU time from the servers.
    command = ["nice", *s5cmd_command(s5cmd, side.store), "--numworkers", str(_S3_CONNECTIONS)]
    command += ["cp", f"{folder}/", f"s3://{bucket.NAME}/{folder.name}/"]
    os.sync()
    began_at = time.monotonic()
    output_of(command, s3_environment(side.store, folder.parent))
    return time.monotonic() - began_at


def _load_pages(images: dict[str, bytes], side: Side) -> float:
    """Return the median time of a page whose images are requested at once. No two pages share an image."""
    requests = [Request(get_request(f"{side.site_url}/{name}"), body) for name, body in images.items()]
    pages = [requests[start : start + _PAGE_IMAGES] for start in range(0, len(requests), _PAGE_IMAGES)]
    return median(asyncio.run(time_requests(side.site_url, page, len(page))) for page in pages)


def _read_objects(files: Sequence[Path], count: int, side: Side) -> float:
    signer, chosen = side.bucket, random.Random(1).sample(files, count)
    requests = [Request(_s3_head(signer, file), file.read_bytes()) for file in chosen]
    return asyncio.run(time_requests(signer.url, requests, _S3_CONNECTIONS))


def _read_ranges(files: Sequence[Path], count: int, side: Side) -> float:
    """Read small ranges of one object, each from a different mebibyte."""
    [path], signer, requests = files, side.bucket, []
    with path.open("rb") as file:
        for start in random.Random(1).sample(range(0, path.stat().st_size - _RANGE_BYTES, MIB), count):
            head = _s3_head(signer, path, f"Range: bytes={start}-{start + _RANGE_BYTES - 1}")
            requests.append(Request(head, os.pread(file.fileno(), _RANGE_BYTES, start)))
    return asyncio.run(time_requests(signer.url, requests, _RANGE_CONNECTIONS))


def _s3_head(signer: bucket.Bucket, file: Path, *headers: str) -> bytes:
    return "\r\n".join([*signer.head_of("GET", f"{file.parent.name}/{file.name}"), *headers, "", ""]).encode()


COLD_JOB_STAGES: Final[Stages] = tuple(
    (tuple(rows), partial(measure_cold_jobs, delay_ms)) for delay_ms, rows in table.COLD_JOB_ROWS.items()
)
