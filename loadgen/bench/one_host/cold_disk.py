"""Uploads to a slow disk, and reads of files that are not in memory: dws, and Caddy plus MinIO."""

import os
import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from dws.protocol.limits import KIB, MIB
from loadgen.bench import bucket
from loadgen.bench.checked_requests import get, time_requests
from loadgen.bench.one_host.servers import s3_environment, s5cmd_command
from loadgen.bench.one_host.side_by_side import Side, side_by_side
from loadgen.bench.one_host.slow_disk import slow_disk
from loadgen.bench.peers import find, output_of
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files

DELAY_MS: Final = 5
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


def measure_cold_jobs(run: Run, directory: Path) -> None:
    run.say(f"a cold disk with {DELAY_MS} ms per access: a dws host, and Caddy plus MinIO")
    with slow_disk(directory, DELAY_MS) as disk:
        s5cmd = find("s5cmd", "conda-forge package s5cmd")

        def is_wanted(job: str) -> bool:
            return run.wants(f"host-cold-{job}", f"peers-cold-{job}")

        site, site_path = SITE.scaled(run), disk.path / "root" / "site"
        jobs: dict[str, _Job] = {}
        if is_wanted("page") or is_wanted("page-mb"):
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
                        run.note(f"{side.name}-cold-{name}", 1000 * job(side))
                    run.note(f"{side.name}-cold-{name}-mb", disk.read_mb() - before_mb)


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
    requests = [get(f"{side.site_url}/{name}", body) for name, body in images.items()]
    pages = [requests[start : start + _PAGE_IMAGES] for start in range(0, len(requests), _PAGE_IMAGES)]
    return median(time_requests(side.site_url, page, len(page)) for page in pages)


def _read_objects(files: Sequence[Path], count: int, side: Side) -> float:
    signer, chosen = side.store.bucket(), random.Random(1).sample(files, count)
    requests = [
        signer.request("GET", f"{it.parent.name}/{it.name}", expected=it.read_bytes()) for it in chosen
    ]
    return time_requests(signer.url, requests, _S3_CONNECTIONS)


def _read_ranges(files: Sequence[Path], count: int, side: Side) -> float:
    """Read small ranges of one object, each from a different mebibyte."""
    [path], signer, requests = files, side.store.bucket(), []
    with path.open("rb") as file:
        for start in random.Random(1).sample(range(0, path.stat().st_size - _RANGE_BYTES, MIB), count):
            key, headers = f"large/{path.name}", {"range": f"bytes={start}-{start + _RANGE_BYTES - 1}"}
            content = os.pread(file.fileno(), _RANGE_BYTES, start)
            requests.append(signer.request("GET", key, headers=headers, expected=content, status=206))
    return time_requests(signer.url, requests, _RANGE_CONNECTIONS)
