"""The bench: rounds of everything, then what it comes to.

What lives here: the order, and how a run ends. What must not: measuring (run), judging (figures).
"""

import os
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from loadgen.bench import table
from loadgen.bench.callers import measure_callers, measure_weed
from loadgen.bench.everyday import EVERYDAY_STAGES
from loadgen.bench.figures import Result, conclude
from loadgen.bench.long_tail import measure_long_tail
from loadgen.bench.one_host import backups
from loadgen.bench.one_host.bulk_changes import measure_bulk_changes
from loadgen.bench.one_host.cold_disk import measure_cold_jobs, measure_cold_visitors
from loadgen.bench.one_host.crowds import measure_busy_host, measure_crowds, measure_idle_memory
from loadgen.bench.one_host.imports import measure_import
from loadgen.bench.one_host.laptop import measure_laptop
from loadgen.bench.one_host.many_files import MANY_FILES_STAGES
from loadgen.bench.one_host.page_loads import measure_page_loads
from loadgen.bench.one_host.proxies import measure_proxies
from loadgen.bench.run import SMALL, Run, Say, Sizes, Stages, make_machine, measure_round
from loadgen.bench.three_hosts import measure_idle_hosts, measure_three_hosts
from loadgen.connecting import own_cluster
from patterns.zeromq import interrupts

ALL_STAGES: Final[Stages] = (
    (table.CALLERS, measure_callers),
    (table.WEED, measure_weed),
    (table.LONG_TAIL, measure_long_tail),
    (table.PAGE_LOADS, measure_page_loads),
    *EVERYDAY_STAGES,
    (table.BACKUP_PAGES, backups.measure_small_pages),
    (table.BACKUP_MIXED, backups.measure_mixed_files),
    (table.BACKUP_MEMORY, backups.measure_memory),
    (table.DISTANT_RESTORE, backups.measure_distant_restore),
    (table.IDLE_MEMORY, measure_idle_memory),
    (table.SLOW_CROWDS, measure_crowds),
    (table.BUSY_HOST, measure_busy_host),
    (table.BULK, measure_bulk_changes),
    (table.LAPTOP, measure_laptop),
    (table.IMPORT, measure_import),
    (table.THREE_HOSTS, measure_three_hosts),
    *MANY_FILES_STAGES,
    (table.PROXIES, measure_proxies),
    (table.COLD_JOBS, measure_cold_jobs),
    (table.COLD_VISITORS, measure_cold_visitors),
    (table.IDLE_HOSTS, measure_idle_hosts),
)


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
