"""The rules for adding and removing the groups of an app, and for which processes may serve them.

A group owns the data of its accounts, and each change to the list of groups moves accounts. The list is
therefore a configuration record, which does not depend on the processes that happen to run.
"""

import re
import shlex
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dws.errors import NotConfigured, Refused
from dws.tenancy.records import AppGroups
from dws.tenancy.records.app_groups import command_for, groups_in_use

#: With these limits, a record fits in a page's user metadata.
GROUPS_MAX: Final = 64
_REMOVED_MAX: Final = 32
_NAME_MAX: Final = 32


def checked_group(text: str) -> str:
    """Return a group's name in lower case, or raise ValueError."""
    name = text.strip().lower()
    if len(name) > _NAME_MAX or not re.fullmatch("[a-z0-9][a-z0-9._-]*", name):
        raise ValueError(
            f"invalid group name {text[:80]!r}: use up to {_NAME_MAX} letters, digits, '.', '_' and '-',"
            " starting with a letter or digit"
        )
    return name


def closed_prefix(prefix: str) -> AppGroups:
    """Return the record that keeps all apps from a prefix: its list of groups is declared, but empty."""
    return AppGroups(prefix, is_declared=True)


def is_closed(app: AppGroups) -> bool:
    return app.is_declared and not app.groups


def check_no_apps(folder: str, running_app: str, apps: Iterable[AppGroups]) -> None:
    """Raise Refused if the prefix of a running app, or an app's groups, prevent the removal of a folder."""
    if running_app:
        remedy = "stop it, and try again a few seconds later"
        raise Refused(f"cannot remove {folder}: an app is running at {running_app}; {remedy}")
    for app in apps:
        if app.prefix.startswith(folder) and (reason := groups_in_use(app, folder)):
            raise Refused(reason)


def disagreement(app: AppGroups, hash_by: str) -> str:
    """Return why a process with this `hash_by`, or with none, cannot serve the app. Return "" if it can."""
    if is_closed(app):
        command = shlex.join(["dws", "bucket", "allow-app", app.prefix])
        return f"{app.prefix} belonged to an app of a removed bucket; uninstall that app, and run `{command}`"
    if not app.groups or hash_by == app.hash_by:
        return ""
    given = f"not by {hash_by}" if hash_by else "so each instance needs --group and --hash-by"
    remedy = f"first remove all groups that `{command_for('ls', app.prefix)}` shows"
    return f"{app.prefix} is dispatched by {app.hash_by}, {given}. To change that, {remedy}"


def exclusion(app: AppGroups, group: str) -> str:
    """Return an error message if `group` is not one of the app's groups, and otherwise an empty string."""
    if not group or group in app.groups:
        return ""
    command = command_for("add", app.prefix, group) + ("" if app.groups else " --hash-by SOURCE:NAME")
    state = "was removed from" if group in app.removed else "is not one of the groups of"
    return f"{group} {state} {app.prefix}; to give it a share of the accounts, run `{command}`"


def with_groups(app: AppGroups, hash_by: str, names: set[str]) -> AppGroups:
    """Return the record with more groups. Raises Refused."""
    if reason := disagreement(app, hash_by):
        raise Refused(reason)
    groups = tuple(sorted(names.union(app.groups)))
    if len(groups) > GROUPS_MAX:
        raise Refused(f"{app.prefix} would have {len(groups):,} groups (limit: {GROUPS_MAX})")
    removed = tuple(it for it in app.removed if it not in names)
    return replace(app, hash_by=hash_by, groups=groups, removed=removed, removed_at=0.0)


def without_groups(app: AppGroups, names: set[str], now: float) -> AppGroups:
    """Return the record with fewer groups. After the last one, the prefix is free for any app."""
    if unknown := names.difference(app.groups):
        raise NotConfigured(f"{app.prefix} has no group {min(unknown)}; `dws app-group ls` lists the groups")
    if groups := tuple(it for it in app.groups if it not in names):
        return replace(app, groups=groups, removed=(*app.removed, *sorted(names))[-_REMOVED_MAX:])
    return AppGroups(app.prefix, removed_at=now)
