"""The groups of an app: adding and removing them, who may serve them, and which one owns an account.

A group owns the data of its accounts, and each change to the list of groups moves accounts. The list is
therefore a configuration record, which does not depend on the processes that happen to run.

Every gateway and every app process must find the same account for a request, and the same owner for it, in
every release. A change to either rule would move accounts away from their data. Proxies use the same rules.
"""

import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Protocol
from urllib.parse import unquote_to_bytes

from msgspec.structs import replace

from dws.errors import BadRequest, NotConfigured, Refused
from dws.protocol.addresses import split_netloc
from dws.tenancy.records import AppGroups
from dws.tenancy.records.app_groups import command_for, groups_in_use

if TYPE_CHECKING:
    from patterns.rendezvous import Rendezvous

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


_TOKEN: Final = r"[\w!#$%&'*+.^`|~-]{1,100}"
_NAME_PATTERNS: Final = {"header": _TOKEN, "cookie": _TOKEN, "query": r"[\w.:$~\[\]-]{1,100}"}


def checked_hash_by(text: str) -> str:
    """Normalize `header:NAME`, `cookie:NAME` or `query:NAME`. Raise ValueError for anything else."""
    source, _, name = (part.strip() for part in text.partition(":"))
    source = source.lower()
    if source not in _NAME_PATTERNS or not re.fullmatch(_NAME_PATTERNS[source], name, re.ASCII):
        raise ValueError(
            f"expected header:NAME, cookie:NAME or query:NAME, such as header:X-Account, got {text[:80]!r}"
        )
    return f"{source}:{name.lower() if source == 'header' else name}"


class Hashed(Protocol):
    """The parts of a request that can name an account. `client` is the visitor's address and port."""

    client: str
    query: str
    headers: list[tuple[str, str]]


def group_of(request: Hashed, hash_by: str, groups: tuple[str, ...]) -> str:
    """Return the group that owns a request's account, or "" if the request names no account.

    Raises BadRequest if it names accounts of several groups, because an app might act on any of them.
    """
    owners = (owner_of(account, groups) for account in set(_accounts(request, hash_by)) if account)
    first = next(owners, "")
    if any(other != first for other in owners):
        raise BadRequest(f"the request has conflicting values for {hash_by}; send only one")
    return first


def owner_of(account: bytes, groups: tuple[str, ...]) -> str:
    return _rendezvous(groups).owner(account)


def ranking_of(request: Hashed, hash_by: str, names: tuple[str, ...]) -> Sequence[str]:
    """Return the names in the order in which a sticky session prefers them, or none without a session.

    Of several values, the first counts. Browsers repeat a cookie that was set for several paths.
    """
    session = next(filter(None, _accounts(request, hash_by)), None)
    return _rendezvous(names).owners(session, len(names)) if session else ()


@lru_cache(maxsize=1024)
def _rendezvous(groups: tuple[str, ...]) -> "Rendezvous":
    # Imported on demand, because hashlib would load OpenSSL into every node.
    from patterns.rendezvous import Rendezvous

    return Rendezvous(dict.fromkeys(groups, 1.0))


def _accounts(request: Hashed, hash_by: str) -> Iterable[bytes]:
    source, _, name = hash_by.partition(":")
    if source == "ip":
        return [split_netloc(request.client)[0].encode()]
    if source == "header":
        return _header_values(request, name)
    wanted = name.encode()
    if source == "cookie":
        pairs = (it.partition(b"=") for it in b";".join(_header_values(request, "cookie")).split(b";"))
        return (unquote_to_bytes(it.strip().strip(b'"')) for key, _, it in pairs if key.strip() == wanted)
    fields = (it.partition(b"=") for it in request.query.encode("latin-1").replace(b"+", b" ").split(b"&"))
    return (unquote_to_bytes(value) for key, _, value in fields if unquote_to_bytes(key) == wanted)


def _header_values(request: Hashed, name: str) -> Iterator[bytes]:
    return (value.encode("latin-1").strip() for key, value in request.headers if key == name)
