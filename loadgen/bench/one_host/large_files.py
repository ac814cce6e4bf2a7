"""The CPU time that a dws host and MinIO need while s5cmd uploads and downloads a large file, or photos."""

import filecmp
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from dws.protocol.limits import MIB
from loadgen.bench import table
from loadgen.bench.comparison import in_turn
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.people import PHOTO_BYTES
from loadgen.bench.one_host.servers import DwsHost, MinIO, s3_environment, s5cmd_command
from loadgen.bench.peers import find, output_of
from loadgen.bench.quiet import cpu_of
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files
from loadgen.bench.stages import Stages
from patterns.zeromq import interrupts

_BUCKET: Final = "s3://bench"
#: Work that a server does within this time after a transfer counts as part of the transfer.
_SETTLE_S: Final = 1.0


class _Transfers:
    """The transfers to and from one server."""

    def __init__(self, run: Run, server: DwsHost | MinIO, s5cmd: str, directory: Path) -> None:
        self._run = run
        self._url = server.s3_url
        self._processes = server.processes
        self._command = s5cmd_command(s5cmd, server)
        self._download = directory / "download.bin"
        self._environment = s3_environment(server, directory)

    def measure(self, file: Path, warm_up_file: Path) -> tuple[float, float]:
        """Return the server's CPU seconds for the upload of `file`, and for its first download."""
        self._s5cmd("mb", _BUCKET)
        self._s5cmd("cp", warm_up_file, f"{_BUCKET}/warm-up")
        upload_s = self._measure_copy(file, f"{_BUCKET}/large")
        self._s5cmd("cp", f"{_BUCKET}/warm-up", self._download)
        self._download.unlink()
        download_s = self._measure_copy(f"{_BUCKET}/large", self._download)
        if not filecmp.cmp(file, self._download, shallow=False):
            raise DriverFailed(f"the file downloaded from {self._url} differs from the uploaded one")
        self._download.unlink()
        return upload_s, download_s

    def measure_folder(self, folder: Path, warm_up_file: Path) -> tuple[float, float]:
        """Return the server's CPU seconds for the upload of a folder, and for its first download."""
        downloads = folder.with_name("downloads")
        self._s5cmd("mb", _BUCKET)
        self._measure_copy(warm_up_file, f"{_BUCKET}/warm-up")
        upload_s = self._measure_copy(f"{folder}/", f"{_BUCKET}/folder/")
        download_s = self._measure_copy(f"{_BUCKET}/folder/*", f"{downloads}/")
        _, different, missing = filecmp.cmpfiles(folder, downloads, os.listdir(folder), shallow=False)
        if different or missing:
            raise DriverFailed(f"the files downloaded from {self._url} differ from the uploaded ones")
        shutil.rmtree(downloads)
        return upload_s, download_s

    def _measure_copy(self, source: str | Path, target: str | Path) -> float:
        os.sync()
        interrupts.sleep(_SETTLE_S)
        with self._run.watched():
            before_s = self._cpu_s()
            self._s5cmd("cp", source, target)
            interrupts.sleep(_SETTLE_S)
            return self._cpu_s() - before_s

    def _cpu_s(self) -> float:
        if not (by_process := cpu_of(self._processes)):
            raise DriverFailed(f"a process of the server at {self._url} exited during the measurement")
        return sum(by_process.values())

    def _s5cmd(self, *arguments: str | Path) -> None:
        output_of([*self._command, *map(str, arguments)], self._environment)


def write_random(path: Path, size_bytes: int) -> Path:
    """Write a file in which nothing repeats, so that no server can save work by recognizing a chunk."""
    with path.open("wb") as file:
        for _ in range(size_bytes // MIB):
            interrupts.check()
            file.write(os.urandom(MIB))
    return path


def measure_large_files(run: Run, directory: Path) -> None:
    run.say("s5cmd copies a large file: a dws host, and MinIO")
    s5cmd = find("s5cmd", "conda-forge package s5cmd")
    file = write_random(directory / "large.bin", run.sizes.large_bytes // 2)
    # At full size, this file is as large as the gateway's cache.
    warm_up_file = write_random(directory / "warm-up.bin", run.sizes.large_bytes // 4)
    _compare(run, directory, s5cmd, "", lambda transfers: transfers.measure(file, warm_up_file))


def measure_photos(run: Run, directory: Path) -> None:
    run.say("s5cmd copies photos: a dws host, and MinIO")
    s5cmd, folder = find("s5cmd", "conda-forge package s5cmd"), directory / "photos"
    write_random_files(folder, run.sizes.photos, PHOTO_BYTES)
    warm_up_file = write_random(directory / "warm-up.bin", PHOTO_BYTES)
    _compare(
        run, directory, s5cmd, "-photos", lambda transfers: transfers.measure_folder(folder, warm_up_file)
    )


def _compare(
    run: Run, directory: Path, s5cmd: str, infix: str, measure: Callable[[_Transfers], tuple[float, float]]
) -> None:
    """Measure each server in turn. `infix` is the middle of the rows' keys."""
    kinds: list[tuple[str, type[DwsHost | MinIO]]] = [("host", DwsHost), ("minio", MinIO)]
    for prefix, kind in in_turn(run, kinds):
        keys = f"{prefix}{infix}-up", f"{prefix}{infix}-down"
        if not run.wants(*keys):
            continue
        with kind(run, directory / prefix) as server:
            used_s = measure(_Transfers(run, server, s5cmd, directory))
        for key, cpu_s in zip(keys, used_s, strict=True):
            if run.wants(key):
                run.note(key, cpu_s)


LARGE_FILE_STAGES: Final[Stages] = (
    (tuple(table.LARGE_FILES), measure_large_files),
    (tuple(table.PHOTOS), measure_photos),
)
