"""The bench: rounds of everything, then what it comes to.

What lives here: the order, and how a run ends. What must not: measuring (stages), judging (figures).
"""

import os
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from loadgen.bench import table
from loadgen.bench.callers import CALLER_STAGES
from loadgen.bench.everyday.command_jobs import COMMAND_JOB_STAGES
from loadgen.bench.everyday.s3_jobs import S3_JOB_STAGES
from loadgen.bench.everyday.web_jobs import WEB_JOB_STAGES
from loadgen.bench.figures import Result, conclude
from loadgen.bench.long_tail import LONG_TAIL_STAGES
from loadgen.bench.one_host.backups import BACKUP_STAGES
from loadgen.bench.one_host.bulk_changes import BULK_STAGES
from loadgen.bench.one_host.busy_host import BUSY_HOST_STAGES
from loadgen.bench.one_host.cold_disk import COLD_JOB_STAGES
from loadgen.bench.one_host.cold_visitors import COLD_VISITOR_STAGES
from loadgen.bench.one_host.crowds import CROWD_STAGES
from loadgen.bench.one_host.imports import IMPORT_STAGES
from loadgen.bench.one_host.laptop import LAPTOP_STAGES
from loadgen.bench.one_host.many_files import MANY_FILES_STAGES
from loadgen.bench.one_host.page_loads import PAGE_LOAD_STAGES
from loadgen.bench.one_host.proxies import PROXY_STAGES
from loadgen.bench.run import SMALL, Run, Say, Sizes, make_machine
from loadgen.bench.stages import measure_round
from loadgen.bench.three_hosts.idle import IDLE_HOST_STAGES
from loadgen.bench.three_hosts.stage import THREE_HOST_STAGES
from loadgen.connecting import own_cluster
from patterns.zeromq import interrupts

ALL_STAGES: Final = (
    *CALLER_STAGES, *LONG_TAIL_STAGES, *PAGE_LOAD_STAGES, *S3_JOB_STAGES, *COMMAND_JOB_STAGES,
    *WEB_JOB_STAGES, *BACKUP_STAGES,
    *CROWD_STAGES, *BUSY_HOST_STAGES, *BULK_STAGES, *LAPTOP_STAGES, *IMPORT_STAGES, *THREE_HOST_STAGES,
    *MANY_FILES_STAGES, *PROXY_STAGES, *COLD_JOB_STAGES, *COLD_VISITOR_STAGES, *IDLE_HOST_STAGES,
)  # fmt: skip


class Options(Struct, frozen=True, kw_only=True):
    """data: where the directory goes that all of it writes to, and that is removed at the end."""

    keys: Sequence[str]
    rounds: int = 5
    seconds: float = 3.0
    small: bool = False
    show_unbelieved: bool = False
    data: Path | None = None
    site: Path | None = None
    seed: int = 1
    files: int | None = None


def bench(options: Options, command: Sequence[str], say: Say) -> Result:
    """Measure. Ctrl-C ends it with the whole rounds done so far; everything that was started is stopped."""
    with own_cluster(None), interrupts.noted(), interrupts.scratch("dws-bench-", options.data) as directory:
        result = Result(
            make_machine(directory), options.seconds, 0, {}, [table.series_of(key) for key in options.keys],
            small=options.small, started=datetime.now(UTC).isoformat(timespec="seconds"),
            command=list(command), seed=options.seed,
        )  # fmt: skip
        sizes = SMALL if options.small else Sizes()
        sizes = replace(sizes, many_files=options.files or sizes.many_files)
        run = Run(result, options.keys, directory, sizes, say, options.site)
        try:
            _measure(run, options)
        except KeyboardInterrupt:
            result.interrupted = True
            say("interrupted: stopping everything")
    result.machine.load_after = os.getloadavg()[0]
    conclude(result, table.goals_of(list(options.keys)), table.MEANS, show_unbelieved=options.show_unbelieved)
    return result


def _measure(run: Run, options: Options) -> None:
    for number in range(1, options.rounds + 1):
        run.say(f"round {number} of {options.rounds}")
        run.begin_round(number)
        measure_round(run, ALL_STAGES)
        run.end_round()
