"""A move from MinIO to a dws host: `dws import` against `mc mirror`.

Both read the same bucket. Each writes to a new host, so that no upload finds its content already stored.
"""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dws.protocol.limits import MIB
from dws.sdk.inputs.file_scan import digest_of
from loadgen.bench import table
from loadgen.bench.one_host.servers import DWS, DwsHost, MinIO, mc_alias, s3_environment
from loadgen.bench.peers import DriverFailed, find, output_of
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files

_BUCKET: Final = "moved"
_IMPORT: Final = (*DWS, "import", f"s3://{_BUCKET}", "--yes")
_SMALL_FOLDERS: Final = 20
_FOLDER_FILES: Final = 1_000
#: The number of larger files by their size. Together they have 1 GiB.
_LARGE_FILES: Final = {2 * MIB: 128, 32 * MIB: 16, 256 * MIB: 1}
_TIMEOUT_S: Final = 60.0
#: mc starts with one worker for each core, and adds GOMAXPROCS workers every 4 s.
_MC_WORKERS: Final = 96


def _mc(*arguments: str) -> list[str]:
    program = find("mc", "conda-forge package minio-client")
    return ["env", f"GOMAXPROCS={_MC_WORKERS}", "MC_REGION=us-east-1", program, "--quiet", *arguments]


def _fill_source(run: Run, directory: Path, environment: Mapping[str, str]) -> dict[str, bytes]:
    """Upload random files to MinIO, and return their digests by their names in dws."""
    divisor = 50 if run.result.small else 1
    files = []
    for number in range(_SMALL_FOLDERS):
        files += write_random_files(
            directory / f"small-{number}", _FOLDER_FILES // divisor, run.sizes.page_bytes
        )
    for size_bytes, count in _LARGE_FILES.items():
        files += write_random_files(directory / f"large-{size_bytes}", count, size_bytes // divisor)
    digests = {f"/{_BUCKET}/{file.relative_to(directory)}": digest_of(file) for file in files}
    output_of(_mc("mb", f"old/{_BUCKET}"), environment)
    output_of(_mc("mirror", str(directory), f"old/{_BUCKET}"), environment)
    shutil.rmtree(directory)
    return digests


def _import(run: Run, source: MinIO, environment: Mapping[str, str]) -> dict[str, float]:
    elapsed_s, memory_mb = run.measure_command(_IMPORT, environment)
    downloads = source.counter("total", "GetObject")
    if not downloads:
        raise DriverFailed("MinIO's metrics show no downloads; the benchmark needs MinIO 2025 or later")
    again_s, _ = run.time_command(_IMPORT, environment)
    if repeated := source.counter("total", "GetObject") - downloads:
        raise DriverFailed(f"the import without changes downloaded {repeated:,.0f} objects")
    return {"import-time": elapsed_s, "import-memory": memory_mb, "import-again-time": again_s}


def _mirror(run: Run, environment: Mapping[str, str]) -> dict[str, float]:
    output_of(_mc("mb", f"new/{_BUCKET}"), environment)
    elapsed_s, memory_mb = run.measure_command(_mc("mirror", f"old/{_BUCKET}", f"new/{_BUCKET}"), environment)
    return {"mirror-time": elapsed_s, "mirror-memory": memory_mb}


def measure_import(run: Run, directory: Path) -> None:
    run.say("a move from MinIO")
    with MinIO(run, directory / "minio") as source:
        environment = s3_environment(source.bucket(), directory) | {"MC_HOST_old": mc_alias(source)}
        digests = _fill_source(run, directory / "files", environment)
        for side in run.in_turn(["import", "mirror"]):
            if not run.wants(*(key for key in table.IMPORT if key.startswith(side))):
                continue
            with DwsHost(run, directory / side) as host, host.client(_TIMEOUT_S) as client:
                variables = environment | host.client_variables | {"MC_HOST_new": mc_alias(host)}
                figures = _mirror(run, variables) if side == "mirror" else _import(run, source, variables)
                if {record.name: record.digest for record in client.list(f"/{_BUCKET}/")} != digests:
                    raise DriverFailed(f"{side}: the objects in dws differ from those in MinIO")
            shutil.rmtree(directory / side)
            for key, figure in figures.items():
                run.note(key, figure)
