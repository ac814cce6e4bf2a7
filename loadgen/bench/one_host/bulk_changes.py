"""The time of the commands that remove, bring back and move a large folder."""

import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from dws.primitives.grouping import grouped
from dws.protocol.limits import BATCH_MAX_PAGES, KIB
from loadgen.bench.one_host.servers import DWS, DwsHost, private_environment
from loadgen.bench.peers import DriverFailed
from loadgen.bench.run import Run
from patterns.zeromq import interrupts

_BUCKET: Final = "bench"
_SOURCE: Final = f"/{_BUCKET}/files"
_TARGET: Final = f"/{_BUCKET}/moved"
_FOLDERS: Final = 100
_TIMEOUT_S: Final = 300.0


def _fill(host: DwsHost, count: int) -> None:
    names = (f"{_SOURCE}/{number % _FOLDERS}/{number}.jpg" for number in range(count))
    with host.client(_TIMEOUT_S) as client:
        client.create_bucket(_BUCKET)
        for some in grouped(names, BATCH_MAX_PAGES):
            interrupts.check()
            client.put({name: os.urandom(KIB) for name in some})


def _digests(host: DwsHost, folder: str) -> dict[str, bytes]:
    """Return the digests of the bucket's files. Those in `folder` have relative names."""
    with host.client(_TIMEOUT_S) as client:
        return {record.name.removeprefix(folder): record.digest for record in client.list(f"/{_BUCKET}/")}


def measure_bulk_changes(run: Run, directory: Path) -> None:
    count = run.sizes.listed_objects
    run.say(f"{count:,} files of 1 KiB are removed, brought back and moved")
    with DwsHost(run, directory / "host") as host:
        _fill(host, count)
        files, environment = _digests(host, _SOURCE), private_environment(directory) | host.client_variables
        # Each command with its arguments, and the folder that has the files afterwards.
        changes = (
            ("rm", ("--recursive", "--yes", _SOURCE), ""),
            ("undo", (f"{_SOURCE}/", "--yes", "--to", datetime.now(UTC).isoformat()), _SOURCE),
            ("mv", (_SOURCE, _TARGET), _TARGET),
        )
        for command, arguments, folder in changes:
            elapsed_s, _ = run.time_command((*DWS, command, *arguments), environment)
            if _digests(host, folder) != (files if folder else {}):
                raise DriverFailed(f"after dws {command}, the bucket does not have the expected files")
            run.note(f"bulk-{command}", elapsed_s)
