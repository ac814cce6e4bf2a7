"""The flag --take-over, with which a cluster continues the backups that another cluster or copy has made."""

import click

from dws.backup.ancestry import record
from dws.backup.ancestry.rules import Verdict
from dws.backup.ancestry.standing import SPARED_DAYS, Standing
from dws.cli import output, prompts
from dws.cli.session import stacked
from dws.errors import NotAllowed
from dws.sdk.client import Client

takeover_options = stacked(
    click.option(
        "--take-over", is_flag=True,
        help="Continue even if another cluster, or another copy of this one, made the newest backup.",
    ),
    prompts.yes_option,
)  # fmt: skip


def offer_takeover(client: Client, standing: Standing, *, take_over: bool, yes: bool) -> None:
    """Take a target over if that is needed and wanted. Exit if the user declines.

    A cluster that was restored from the newest backup needs no flag, because that is how a recovery ends.
    """
    is_restored = standing.verdict is Verdict.RESTORED
    if not (standing.newest and standing.cause and (take_over or is_restored)):
        return
    output.warn(
        output.printable(
            f"{standing.cause}. After a takeover, a recovery gets only this cluster's files, and the other"
            " cluster's backups fail, so this must not be a rehearsal or a clone. The existing backups"
            f" stay for at least {SPARED_DAYS} days"
        )
    )
    if not (yes or is_restored):
        prompts.require_terminal("a takeover")
    if not yes and prompts.has_terminal():
        prompts.confirm_or_exit(f"take over {standing.target}?")
    try:
        record.take_over(client, standing.target, standing.newest)
    except NotAllowed:
        # A restored cluster may write in any case, so that a cron job with a read key survives a recovery.
        if not is_restored:
            raise
