"""The record of an app's groups."""

import shlex
from typing import Final

from msgspec import Struct

from dws.protocol.names import (
    CONFIG_PREFIX,
)
from dws.tenancy.records.kind import Effect, RecordKind, declare

APPS: Final = f"{CONFIG_PREFIX}apps/"


class AppGroups(Struct, frozen=True, omit_defaults=True):
    """The groups among which the app at a URL prefix divides its accounts.

    Attributes:
        hash_by: Where a request names its account, such as `header:x-account`.
        removed: The groups that were removed most recently. Starting one does not bring it back.
        removed_at: When the last group was removed.
        is_declared: True if an operator named the first groups. No group can then add itself.
    """

    prefix: str
    hash_by: str = ""
    groups: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    removed_at: float = 0.0
    is_declared: bool = False


def app_groups_page(prefix: str) -> str:
    return f"{APPS}{prefix[1:]}groups"


def command_for(action: str, prefix: str, *groups: str) -> str:
    return shlex.join(["dws", "app-group", action, prefix, *groups])


def groups_in_use(app: AppGroups, folder: str) -> str:
    """Return the error message for the removal of the folder around an app, or "" if it has no groups."""
    remedy = f"first run `{command_for('rm', app.prefix, *app.groups)}`"
    return f"cannot remove {folder}: the app at {app.prefix} has groups; {remedy}" if app.groups else ""


APP_GROUPS_KIND: Final[RecordKind[AppGroups]] = declare(
    RecordKind(
        prefix=APPS,
        record_type=AppGroups,
        page=lambda it: app_groups_page(it.prefix),
        effect=Effect.NONE,
        covers=lambda it: [it.prefix],
        removal_refusal=lambda it, bucket: groups_in_use(it, f"/{bucket}/"),
        subject="app-group",
        reversals=lambda it, _: [(verb, it.prefix, "GROUP") for verb in ("add", "rm")],
    )
)
