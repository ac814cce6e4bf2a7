"""The commands that remove, bring back and move a large folder, against those of another dws release.

Each side runs its own host and its own commands, because a bulk change spends time in both.
"""

import os
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from dws.primitives.grouping import grouped
from dws.protocol.limits import BATCH_MAX_PAGES, KIB
from loadgen.bench import table
from loadgen.bench.comparison import in_turn
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.commands import measure_command
from loadgen.bench.one_host.servers import DWS, DwsHost, private_environment
from loadgen.bench.run import Run
from loadgen.bench.stages import Stages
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
    hosts = {"bulk": DwsHost(run, directory / "host")}
    if run.baseline:
        hosts["baseline"] = DwsHost(run, directory / "baseline", source=run.baseline)
    else:
        run.lacks(tuple(table.BULK_BASELINE), "the source tree of another dws release (--baseline)")
    with ExitStack() as stack:
        for host in hosts.values():
            _fill(stack.enter_context(host), count)
        files = {side: _digests(host, _SOURCE) for side, host in hosts.items()}
        # Each command with its arguments, and the folder that has the files afterwards.
        changes = (
            ("rm", ("--recursive", "--yes", _SOURCE), ""),
            ("undo", (f"{_SOURCE}/", "--yes", "--to", datetime.now(UTC).isoformat()), _SOURCE),
            ("mv", (_SOURCE, _TARGET), _TARGET),
        )
        for turn, (command, arguments, folder) in enumerate(changes):
            for side, host in in_turn(run, list(hosts.items()), turn):
                environment = private_environment(directory) | host.client_variables
                elapsed_s, memory_mb = measure_command(run, (*DWS, command, *arguments), environment)
                if _digests(host, folder) != (files[side] if folder else {}):
                    raise DriverFailed(f"{side}-{command}: the bucket does not have the expected files")
                figures = {f"{side}-{command}": elapsed_s, f"{side}-{command}-memory": memory_mb}
                for key in filter(run.wants, figures):
                    run.note(key, figures[key])


BULK_STAGES: Final[Stages] = ((tuple(table.BULK), measure_bulk_changes),)
