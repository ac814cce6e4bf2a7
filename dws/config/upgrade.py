"""Starts the withholding of files in a cluster that an earlier release has configured.

Until then, gateways serve as that release did. The addresses that are an open second way first get their
marks, so no site goes down. Every write is conditional, so several hosts may try at the same time.
"""

import logging

from dws.config.change import Change
from dws.config.changing import Plan, read_world, write
from dws.config.consistency import check_nodes_serve
from dws.config.entries import entries_for, entry
from dws.config.guard_review import GuardReview
from dws.config.marks import marked_records, marks_of
from dws.config.review import Step
from dws.errors import Refused
from dws.protocol.messages import ClusterStatus
from dws.routing.survey import Place
from dws.sdk.calls import ClientCalls
from dws.sdk.root_defaults import ROOT_AUTHOR
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import page_of
from dws.tenancy.records.withholding import WITHHOLDING_PAGE, UpgradeMark, Withholding

_log = logging.getLogger("dws.host")


async def start_withholding(client: ClientCalls) -> bool:
    """Mark the open second ways, and make gateways withhold files. Return False if it is too early."""
    world = await read_world(client)
    config, steps = world.config, []
    # A recovery may not have found all records yet.
    if WITHHOLDING_PAGE in config.pages or (config.is_blank and not world.status.closed):
        return True
    if why_too_early(world.status):
        return False
    for record in marked_records(config, await second_ways(client, config, reads_sites=True)):
        marking = Change.to(config, record, mark=config.stored(page_of(record)).mark)
        added = marks_of(record).keys() - marks_of(marking.old).keys()
        notes = (Change.to(config, UpgradeMark(it)) for it in sorted(added))
        steps.append(Step([marking, *notes], entries_for(marking, config), []))
    logged = entry("upgrade", "cluster", "addresses withhold guarded and hidden files")
    last = Step([Change.to(config, Withholding())], [logged], [])
    await write(client, Plan(world, [*steps, last], []), ROOT_AUTHOR)
    if steps:
        _log.warning("some addresses serve what is guarded elsewhere, and have got a mark; run `dws doctor`")
    return True


def why_too_early(status: ClusterStatus) -> str:
    """Return why the marks cannot be written yet, or ""."""
    try:
        check_nodes_serve(status, "the marks that keep such addresses open")
    except Refused as refusal:
        return str(refusal)
    # Any of these files may be a `_redirects` file with a refusal.
    return "start the web servers that are down" if status.unavailable_pages else status.closed


async def second_ways(
    client: ClientCalls, config: ClusterConfig, *, reads_sites: bool = False
) -> dict[Place, str]:
    """Return the places that have neither a guard nor a mark for what is guarded elsewhere, with reasons.

    Args:
        reads_sites: True to read the rule files of every domain's folder, which takes longer.
    """
    empty, domains = ClusterConfig(), config.domains.values()
    review = GuardReview(client, empty, config, (Change.to(empty, it) for it in domains))
    return (await review.findings(read={it.prefix for it in domains if reads_sites})).closed
