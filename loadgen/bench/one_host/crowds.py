"""Crowds on slow lines, served by a dws host and by Caddy plus MinIO: failures, waits and memory."""

import asyncio
from collections.abc import Awaitable, Sequence
from pathlib import Path

from dws.protocol.limits import MIB
from loadgen.bench import table
from loadgen.bench.one_host import people
from loadgen.bench.one_host.people import CrowdResult, Gallery, Viewers
from loadgen.bench.one_host.side_by_side import Side, side_by_side
from loadgen.bench.process_usage import family_memory, peak_family_memory
from loadgen.bench.run import SMALL, Run
from loadgen.bench.site_files import write_files
from patterns.zeromq import interrupts


def measure_crowds(run: Run, directory: Path) -> None:
    run.say("crowds on slow lines: a dws host, and Caddy plus MinIO")
    gallery = Gallery(directory / "root" / "site", is_small=run.sizes == SMALL)
    with side_by_side(run, directory, gallery.directory) as sides, run.watched():
        asyncio.run(_send_crowds(run, sides, gallery))


async def _send_crowds(run: Run, sides: Sequence[Side], gallery: Gallery) -> None:
    phones, many = (it.small() if run.sizes == SMALL else it for it in (people.PHONES, people.MANY_VIEWERS))
    if run.wants(*table.SLOW_CROWD_ROWS["phones"]):
        # Uploads take long and little CPU time, so both sides take them at once.
        await asyncio.gather(
            *(_measure(run, it, "phones", people.upload_photos(it.store.bucket(), phones)) for it in sides)
        )
    if run.wants(*table.SLOW_CROWD_ROWS["many"]):
        for side in sides:
            await _measure(run, side, "many", Viewers(gallery, side.site_url).view_photos(many))


async def _measure(run: Run, side: Side, name: str, crowd: Awaitable[CrowdResult]) -> None:
    with peak_family_memory(side.processes) as peak:
        failures, longest_wait_s = await crowd
    causes = ", ".join(f"{count} × {cause}" for cause, count in failures.most_common())
    figures = {"failed": failures.total(), "wait": longest_wait_s, "memory": peak.total_bytes / MIB}
    for figure, value in figures.items():
        run.note(f"{side.name}-{name}-{figure}", value, failures.total(), causes)


def measure_idle_memory(run: Run, directory: Path) -> None:
    run.say("idle memory: a dws host, and Caddy plus MinIO")
    site = directory / "root" / "site"
    write_files(site, {"index.html": b"<p>Hello</p>"})
    with side_by_side(run, directory, site) as sides:
        interrupts.sleep(run.seconds)
        for side in sides:
            run.note(f"{side.name}-idle", family_memory(side.processes).total() / MIB)
