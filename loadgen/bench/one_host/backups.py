"""Encrypted backups of a dws host to MinIO: requests, traffic, memory, and the time against restic."""

import os
import random
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import dws
from dws.protocol.limits import BATCH_MAX_PAGES, KIB, MIB
from loadgen.bench import bucket
from loadgen.bench.one_host.servers import DWS, DwsHost, MinIO, s3_environment
from loadgen.bench.peers import DriverFailed, find, output_of
from loadgen.bench.run import Run
from loadgen.bench.site_files import read_html, write_files, write_random
from loadgen.drill.relay import Relay
from patterns.zeromq import interrupts

_TARGET: Final = f"s3://{bucket.NAME}/dws"
_TIMEOUT_S: Final = 300.0
_FOLDERS: Final = 100
_EXCERPT_BYTES: Final = 4 * KIB
#: Each kind of file, its share of the bytes, its median size, and whether it is text.
_MIX: Final = (
    ("html", 0.15, 12 * KIB, True),
    ("jpg", 0.35, 200 * KIB, False),
    ("log", 0.15, 8 * MIB, True),
    ("mp4", 0.35, 48 * MIB, False),
)
_RESTORED_FILE_BYTES: Final = 400_000
_ROUND_TRIP_S: Final = 0.05
#: restic's default is five connections, and its lock takes several round trips.
_RESTIC_TUNING: Final = ("--no-lock", "--option", "s3.connections=16")
_COUNTERS: Final = ("total", "traffic_received_bytes", "traffic_sent_bytes")


class _Cost(NamedTuple):
    """The cost of one command. The store counts the requests and the traffic."""

    elapsed_s: float
    memory_mb: float
    requests: float
    uploaded_mb: float
    downloaded_mb: float


class _Testbed:
    """A dws host with a recovery key, and an empty bucket in MinIO."""

    def __init__(self, run: Run, directory: Path, host: DwsHost, client: dws.Client, store: MinIO) -> None:
        self.client = client
        self._store = store
        self.store_url = store.s3_url
        self._run = run
        self._environment = host.client_variables | s3_environment(store.bucket(), directory)
        self._environment["RESTIC_PASSWORD"] = secrets.token_hex()
        self._environment["DWS_BACKUP_KEY"] = self.output_of(*DWS, "backup-key").strip()
        store.bucket().ask("PUT", "")

    def reach_store_through(self, line: Relay) -> str:
        """Make later commands use an emulated line to the store, and return the store's new URL."""
        host, _, port = urlsplit(self.store_url).netloc.partition(":")
        _, near_port = line.listen((host, 0), (host, int(port)))
        url = self._environment["AWS_ENDPOINT_URL"] = f"http://{host}:{near_port}"
        return url

    def output_of(self, *command: str) -> str:
        return output_of(command, self._environment)

    def measure(self, *command: str) -> _Cost:
        before = self._counters()
        elapsed_s, memory_mb = self._run.measure_command(command, self._environment)
        requests, received, sent = (new - old for old, new in zip(before, self._counters(), strict=True))
        if not requests:
            raise DriverFailed("MinIO's metrics show no requests; the benchmark needs MinIO 2025 or later")
        return _Cost(elapsed_s, memory_mb, requests, received / 1e6, sent / 1e6)

    def back_up(self) -> _Cost:
        return self.measure(*DWS, "backup", _TARGET)

    def restore(self, folder: str) -> _Cost:
        """Remove a folder, measure its restore, and check the restored pages."""
        before = self._digests(folder)
        self.client.remove(list(before))
        cost = self.measure(*DWS, "restore", _TARGET, folder)
        if self._digests(folder) != before:
            raise DriverFailed(f"the restored pages of {folder} differ from the original ones")
        return cost

    def _digests(self, folder: str) -> dict[str, bytes]:
        return {record.name: record.digest for record in self.client.list(folder)}

    def _counters(self) -> list[float]:
        return [self._store.counter(name) for name in _COUNTERS]


@contextmanager
def _testbed(run: Run, directory: Path) -> Iterator[_Testbed]:
    with (
        MinIO(run, directory / "minio") as store,
        DwsHost(run, directory / "host") as host,
        host.client(_TIMEOUT_S) as client,
    ):
        yield _Testbed(run, directory, host, client, store)


class _Texts:
    """A source of unique texts that compress like real ones, because they are excerpts of a real site."""

    def __init__(self, run: Run) -> None:
        self._html = read_html(run.site)
        self._random = random.Random(1)

    def draw(self, size_bytes: int) -> bytes:
        text = bytearray(self._random.randbytes(8).hex(), "ascii")
        while len(text) < size_bytes:
            start = self._random.randrange(len(self._html))
            text += self._html[start : start + _EXCERPT_BYTES]
        return bytes(text[:size_bytes])


def _put_pages(client: dws.Client, names: Sequence[str], texts: _Texts) -> None:
    for start in range(0, len(names), BATCH_MAX_PAGES):
        interrupts.check()
        client.put({name: texts.draw(KIB) for name in names[start : start + BATCH_MAX_PAGES]})


def measure_small_pages(run: Run, directory: Path) -> None:
    count, texts = run.sizes.listed_objects, _Texts(run)
    run.say(f"backups of {count:,} small pages")
    names = sorted(f"/site-{number % _FOLDERS}/page-{number}.html" for number in range(count))
    with _testbed(run, directory) as testbed:
        _put_pages(testbed.client, names, texts)
        cost = testbed.back_up()
        run.note("backup-requests", cost.requests)
        run.note("backup-first", cost.uploaded_mb)
        run.note("backup-first-time", cost.elapsed_s)
        _put_pages(testbed.client, random.Random(1).sample(names, count // 100), texts)
        cost = testbed.back_up()
        run.note("backup-next", cost.uploaded_mb)
        run.note("backup-next-time", cost.elapsed_s)
        if run.wants("restore-folder"):
            run.note("restore-folder", testbed.restore("/site-50/").downloaded_mb)


def _write_mixed_files(root: Path, total_bytes: int, texts: _Texts) -> None:
    sizes, number = random.Random(1), 0
    for kind, share, median_bytes, is_text in _MIX:
        left_bytes = round(total_bytes * share)
        while left_bytes:
            interrupts.check()
            size_bytes = min(left_bytes, round(median_bytes * sizes.lognormvariate(0, 1)))
            content = texts.draw(size_bytes) if is_text else os.urandom(size_bytes)
            write_files(root, {f"{number % _FOLDERS}/{number}.{kind}": content})
            left_bytes -= size_bytes
            number += 1


def measure_mixed_files(run: Run, directory: Path) -> None:
    run.say("a backup of mixed files: dws, and restic")
    program, files = find("restic", "conda-forge package restic"), directory / "files"
    _write_mixed_files(files, run.sizes.large_bytes, _Texts(run))
    with _testbed(run, directory) as testbed:
        run.result.versions["restic"] = testbed.output_of(program, "version").split()[1]
        restic = (program, "--repo", f"s3:{testbed.store_url}/{bucket.NAME}/restic")
        testbed.output_of(*restic, "init")
        testbed.output_of(*DWS, "put", str(files), "--to", "/files")
        commands = [("backup", (*DWS, "backup", _TARGET)), ("restic", (*restic, "backup", str(files)))]
        for side, command in run.in_turn(commands):
            run.note(f"{side}-mixed", testbed.measure(*command).elapsed_s)


def measure_distant_restore(run: Run, directory: Path) -> None:
    run.say(f"a restore of files of {_RESTORED_FILE_BYTES:,} bytes from a distant store: dws, and restic")
    program, files = find("restic", "conda-forge package restic"), directory / "files"
    for number in range(run.sizes.restored_bytes // _RESTORED_FILE_BYTES):
        interrupts.check()
        write_files(files, {f"{number}.jpg": os.urandom(_RESTORED_FILE_BYTES)})
    with _testbed(run, directory) as testbed, Relay(round_trip_s=_ROUND_TRIP_S) as line:
        run.result.versions["restic"] = testbed.output_of(program, "version").split()[1]
        restic = (program, "--repo", f"s3:{testbed.reach_store_through(line)}/{bucket.NAME}/restic")
        testbed.output_of(*restic, "init")
        testbed.output_of(*restic, "backup", str(files))
        testbed.output_of(*DWS, "put", str(files), "--to", "/files")
        testbed.back_up()
        shutil.rmtree(files)
        command = (*restic, *_RESTIC_TUNING, "restore", "latest", "--target", str(files))
        for side in run.in_turn(["restore", "restic"]):
            cost = testbed.measure(*command) if side == "restic" else testbed.restore("/files/")
            run.note(f"{side}-400k", cost.elapsed_s)


def measure_memory(run: Run, directory: Path) -> None:
    run.say("the memory of a backup, by the size of the file")
    sizes = {"medium": run.sizes.large_bytes // 4, "large": run.sizes.large_bytes * 2}
    with _testbed(run, directory) as testbed:
        for size, size_bytes in sizes.items():
            file = write_random(directory / "file.bin", size_bytes)
            testbed.output_of(*DWS, "put", str(file), "--to", f"/{size}/")
            file.unlink()
            run.note(f"backup-{size}", testbed.back_up().memory_mb)
