"""The response times of a site while s5cmd keeps the same host busy: dws, and Caddy plus MinIO."""

import os
import shutil
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final

from dws.protocol.limits import KIB
from loadgen.bench import bucket
from loadgen.bench.checked_requests import get, p99_ms, send
from loadgen.bench.one_host.crowds import PHOTO_BYTES
from loadgen.bench.one_host.servers import s3_environment, s5cmd_command, side_by_side
from loadgen.bench.peers import find, output_of
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files

_BUCKET: Final = f"s3://{bucket.NAME}"
_VISITORS: Final = 50
_IMAGE_BYTES: Final = 20_000
_REQUEST_EVERY_S: Final = 0.5
_WARM_UP_S: Final = 1.0
_LISTINGS: Final = 8
_LARGE_FILES: Final = 4


def measure_busy_host(run: Run, directory: Path) -> None:
    run.say("visitors during S3 jobs: a dws host, and Caddy plus MinIO")
    s5cmd = find("s5cmd", "conda-forge package s5cmd")
    site, downloads = directory / "root" / "site", directory / "downloads"
    images = write_random_files(site, _VISITORS, _IMAGE_BYTES)
    jobs = _prepare_jobs(run, directory, downloads)
    with side_by_side(run, directory, site) as sides:
        for side in sides:
            _p99_ms_during(partial(time.sleep, _WARM_UP_S), side.site_url, images)
        for name, arguments in jobs.items():
            for side in sides:
                # A real client would run on another machine, and take no CPU time from the servers.
                command = ["nice", *s5cmd_command(s5cmd, side.store.s3_url), *arguments]
                job = partial(output_of, command, s3_environment(side.store.bucket(), directory))
                downloads.mkdir()
                os.sync()
                with run.watched():
                    run.note(f"{side.name}-p99-{name}", _p99_ms_during(job, side.site_url, images))
                shutil.rmtree(downloads)


def _prepare_jobs(run: Run, directory: Path, downloads: Path) -> dict[str, tuple[str, ...]]:
    """Write the jobs' files, and return s5cmd's arguments for each job. A job needs the earlier ones."""
    write_random_files(directory / "small", run.sizes.listed_objects // 10, 4 * KIB)
    write_random_files(directory / "photos", run.sizes.photos, PHOTO_BYTES)
    write_random_files(directory / "large", _LARGE_FILES, run.sizes.large_bytes // 1024 * 200)
    listings = directory / "listings"
    listings.write_text(f"ls {_BUCKET}/small/*\n" * _LISTINGS, "ascii")
    jobs: dict[str, tuple[str, ...]] = {}
    for folder in ("small", "photos", "large"):
        jobs[f"{folder}-up"] = "cp", f"{directory / folder}/", f"{_BUCKET}/{folder}/"
        jobs[f"{folder}-down"] = "cp", f"{_BUCKET}/{folder}/*", f"{downloads}/"
    jobs["list"] = "run", str(listings)
    jobs["copy"] = "cp", f"{_BUCKET}/photos/*", f"{_BUCKET}/copies/"
    jobs["remove"] = "rm", f"{_BUCKET}/small/*"
    return jobs


def _p99_ms_during(job: Callable[[], object], url: str, images: Sequence[Path]) -> float:
    """Run a job while the visitors request the images, and return the p99 of their response times."""
    requests = cycle([get(f"{url}/{image.name}", image.read_bytes()) for image in images])
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(job)
        responses = send(url, requests, _VISITORS, every_s=_REQUEST_EVERY_S / _VISITORS, is_over=running.done)
        running.result()
    return p99_ms(responses)
