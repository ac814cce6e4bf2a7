"""Work on a slow disk: uploads and uncached reads beside Caddy plus MinIO, and a host's response times."""

import os
import random
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from dws.protocol.config import Config
from dws.protocol.limits import GIB, KIB, MIB
from loadgen.bench import bucket
from loadgen.bench.checked_requests import Request, get, p99_ms, send, time_requests
from loadgen.bench.one_host.servers import (
    DWS,
    DwsHost,
    Side,
    private_environment,
    s3_environment,
    s5cmd_command,
    side_by_side,
)
from loadgen.bench.peers import Child, DriverFailed, Missing, find, output_of
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files
from patterns.zeromq import interrupts

# The emulated network disk, on which each access takes a fixed time

_IMAGE_BYTES: Final = 12 * GIB
_SECTOR_BYTES: Final = 512
#: This is Linux's default for real disks. Loop devices may have a larger one.
_READ_AHEAD_BYTES: Final = 128 * KIB
_CONNECTIONS: Final = 16
_SYSTEM_PROGRAMS: Final = Path("/usr/sbin")


class SlowDisk:
    """A mounted file system whose root is `path`."""

    def __init__(self, path: Path, device: Path) -> None:
        self.path = path
        self._statistics = Path("/sys/block", device.name, "stat")

    def read_mb(self) -> float:
        """Return how many megabytes have been read from the device so far."""
        return int(self._statistics.read_text("ascii").split()[2]) * _SECTOR_BYTES / 1e6

    def evict(self) -> None:
        """Remove the disk's files from the page cache, except for the parts that a process has mapped."""
        output_of(["sync", "--file-system", str(self.path)])
        for folder, _, names in os.walk(self.path):
            for path in filter(Path.is_file, (Path(folder, name) for name in names)):
                # The servers keep running, and may remove a temporary file at any time.
                with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class _DelayedImage(Child):
    """nbdkit, which delays the accesses to an image, and nbdfuse, which shows the result as `file`."""

    def __init__(self, image: Path, delay_ms: int) -> None:
        super().__init__()
        self._nbdkit = find("nbdkit", "Debian package nbdkit")
        self._nbdfuse = find("nbdfuse", "Debian package libnbd-bin")
        find("fusermount3", "Debian package fuse3")
        self._image = image
        self._delay_ms = delay_ms
        self.file = image.with_name("fuse") / "nbd"

    def _start(self) -> None:
        directory = self._image.parent
        log = directory / "nbdkit.log"
        # Flushes are discarded, so that the speed of this machine's own disk does not count. The socket's
        # path is relative because its length is limited.
        server = [self._nbdkit, "--foreground", "--unix", "socket", "--filter=delay", "--filter=fua", "file"]
        delays = [f"{access}delay={self._delay_ms}ms" for access in "rw"]
        self._run([*server, self._image.name, *delays, "fuamode=discard"], log, directory)
        self._await((directory / "socket").exists, log)
        self.file.parent.mkdir()
        client = [self._nbdfuse, "--connections", str(_CONNECTIONS), self.file.parent.name]
        self._run([*client, "--unix", "socket"], log, directory)
        self._await(self.file.exists, log)


@contextmanager
def slow_disk(directory: Path, delay_ms: int) -> Iterator[SlowDisk]:
    """Mount an empty ext4 file system below `directory`. Concurrent accesses do not wait for each other.

    Raises Missing without root or without one of the programs.
    """
    image, root = directory / "image", directory / "disk"
    delayed = _DelayedImage(image, delay_ms)
    mkfs = find("mkfs.ext4", "Debian package e2fsprogs", _SYSTEM_PROGRAMS)
    losetup = find("losetup", "Debian package mount", _SYSTEM_PROGRAMS)
    blockdev = find("blockdev", "Debian package util-linux", _SYSTEM_PROGRAMS)
    if os.geteuid():
        raise Missing("root, to mount the emulated disk")
    with image.open("wb") as file:
        file.truncate(_IMAGE_BYTES)
    # Otherwise, the kernel would write these tables during the measurements.
    output_of([mkfs, "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", str(image)])
    root.mkdir()
    with ExitStack() as stack:
        stack.enter_context(delayed)
        stack.enter_context(_undone_by("umount", "--lazy", str(delayed.file.parent)))
        device = output_of([losetup, "--find", "--show", "--direct-io=on", str(delayed.file)]).strip()
        stack.enter_context(_undone_by(losetup, "--detach", device))
        output_of([blockdev, "--setra", str(_READ_AHEAD_BYTES // _SECTOR_BYTES), device])
        stack.enter_context(_undone_by("umount", "--lazy", str(root)))
        output_of(["mount", "-o", "noatime", device, str(root)])
        yield SlowDisk(root, Path(device))


@contextmanager
def _undone_by(*command: str) -> Iterator[None]:
    """Run a command at the end, also at a forced exit. Its failure counts only if nothing else has failed."""
    undo = partial(subprocess.run, command, capture_output=True, text=True, start_new_session=True)
    interrupts.leftovers.append(undo)
    try:
        yield
    finally:
        done = undo()
        interrupts.leftovers.remove(undo)
    if done.returncode:
        raise Missing(f"`{' '.join(command)}` failed: {done.stderr.strip()}")


# The measurements

DELAY_MS: Final = 5
_PAGE_IMAGES: Final = 40
_S3_CONNECTIONS: Final = 32
_RANGE_CONNECTIONS: Final = 16
_RANGE_BYTES: Final = 16 * KIB
#: With --small, the numbers of files and the size of the large object are divided by this.
_SMALL_DIVISOR: Final = 15

#: A job returns its duration in seconds.
_Job = Callable[[Side], float]

_VISITOR_CONNECTIONS: Final = 20
_VISIT_EVERY_S: Final = 0.01
_WARM_UP_SHARE: Final = 0.05
_PHASES: Final = 4
_TIMEOUT_S: Final = 120.0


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
    command = ["nice", *s5cmd_command(s5cmd, side.store.s3_url), "--numworkers", str(_S3_CONNECTIONS)]
    command += ["cp", f"{folder}/", f"s3://{bucket.NAME}/{folder.name}/"]
    os.sync()
    began_at = time.monotonic()
    output_of(command, s3_environment(side.store.bucket(), folder.parent))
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


def check_scrub_ran(before: Mapping[str, float], after: Mapping[str, float]) -> None:
    """Raise DriverFailed unless a web server's counters show a scrub during all the time between them."""
    if after["scrub parts good"] <= before["scrub parts good"]:
        raise DriverFailed("the scrubber verified no page while the visitors were measured")
    if after["scrub rounds"]:
        raise DriverFailed("the scrub ended before the measurement of the visitors did")


def measure_cold_visitors(run: Run, directory: Path) -> None:
    def run_dws(*arguments: str) -> None:
        output_of(["nice", *DWS, *arguments], private_environment(directory) | host.client_variables)

    def prepare(phase: int) -> list[Request]:
        """Return a phase's requests, once the gateway has connected and the page cache is empty."""
        # Each phase has its own images, so that the gateway has cached none of them.
        own = requests[phase::_PHASES]
        send(host.url, [own.pop() for _ in range(round(len(own) * _WARM_UP_SHARE))], _VISITOR_CONNECTIONS)
        os.sync()
        disk.evict()
        return own

    def visit(own: list[Request], is_over: Callable[[], bool] = lambda: False) -> float:
        with run.watched():
            return p99_ms(send(host.url, own, _VISITOR_CONNECTIONS, every_s=_VISIT_EVERY_S, is_over=is_over))

    run.say(f"visitors of a dws host with {DELAY_MS} ms per disk access: alone, backup and scrub")
    with slow_disk(directory, DELAY_MS) as disk, DwsHost(run, disk.path / "host") as host:
        images = SITE.scaled(run).write(directory / "site")
        host.deploy(directory / "site")
        requests = [get(f"{host.url}/site/{it.name}", it.read_bytes()) for it in images]
        random.Random(1).shuffle(requests)
        # This file makes the backup and the scrub last longer than the visits.
        [large] = LARGE.scaled(run).write(directory / "large")
        run_dws("put", str(large), "--to", "/large/")
        run_dws("config", "set", "scrub_bytes_s=0")
        if run.wants("cold-alone"):
            # The better of two measurements counts, because a stall in this one would flatter the others.
            run.note("cold-alone", min(visit(prepare(0)), visit(prepare(1))))
        if run.wants("cold-backup"):
            own = prepare(2)
            with ThreadPoolExecutor(1) as pool:
                backup = pool.submit(run_dws, "backup", str(directory / "backup"))
                figure = visit(own, backup.done)
                backup.result()
            run.note("cold-backup", figure)
        if run.wants("cold-scrub"):
            with host.client(_TIMEOUT_S) as client:
                run_dws("config", "set", f"scrub_bytes_s={Config().scrub_bytes_s}")  # this begins a scrub
                own, [server] = prepare(3), client.status().servers
                before = client.node_stats(server.name).counters
                figure = visit(own)
                if not run.result.small:  # a scrub of the small data set ends too soon
                    check_scrub_ran(before, client.node_stats(server.name).counters)
            run.note("cold-scrub", figure)
