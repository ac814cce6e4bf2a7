"""The options of app groups. Every node loads them, so each imports its validation only when it is given."""

import click

from dws.cli.session import Decorator


def _group(text: str) -> str:
    from dws.tenancy.app_groups import checked_group

    return checked_group(text)


def _hash_by(text: str) -> str:
    from dws.tenancy.accounts import checked_hash_by
    from dws.web.server.forwarding import HOP_BY_HOP

    hash_by = checked_hash_by(text)
    if (header := hash_by.removeprefix("header:")) in {*HOP_BY_HOP, "forwarded", "via"}:
        raise ValueError(f"gateways change the header {header}, so it cannot name an account")
    return hash_by


group_option: Decorator = click.option(
    "--group", type=_group, metavar="NAME",
    help="Serve only this group's share of the accounts. See --hash-by and `dws app-group`.",
)  # fmt: skip
hash_by_option: Decorator = click.option(
    "--hash-by", metavar="SOURCE:NAME", type=_hash_by,
    help="Where a request names its account: header:NAME, cookie:NAME or query:NAME.",
)  # fmt: skip
