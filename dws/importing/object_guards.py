"""Keeps an import from showing old versions to visitors, and from ending the protection of a site."""

import secrets
from collections.abc import Iterable
from posixpath import commonpath, dirname
from typing import Final

from dws.access.readers import Reach
from dws.bulk.review import NewGuards, Review
from dws.errors import BadName
from dws.importing.key_plan import Drop, KeyPlan, Wanted
from dws.importing.key_reader import KeyReader
from dws.importing.source_versions import Unreadable
from dws.protocol.limits import MIB
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client
from dws.tenancy.passwords import checked_prefix

_USER: Final = "dws-import"
#: More pages than this share the password of their common folder, because each password is a setting.
_PASSWORDS_MAX: Final = 8
_RULES_MAX_BYTES: Final = 4 * MIB


def hide(client: Client, names: Iterable[str], by: str) -> None:
    """Give pages a password that nobody knows. It outlasts a kill, and does not affect signed requests."""
    paths: list[str] = []
    for number, name in enumerate(names):
        paths = [*paths, name] if number < _PASSWORDS_MAX else [commonpath([*paths, name])]
    for prefix in set(map(_password_prefix, paths)):
        client.set_password(prefix, _USER, secrets.token_urlsafe(), by=by)


def reveal(client: Client, bucket: str, by: str, prefix: str = "") -> None:
    """Remove the passwords that `hide` has set below a bucket's prefix, in this run or an earlier one."""
    folder = _password_prefix(f"/{bucket}/{prefix}".removesuffix("/"))
    for password in client.passwords():
        if password.user == _USER and password.prefix.startswith(folder):
            client.remove_password(password.prefix, _USER, by=by)


def _password_prefix(path: str) -> str:
    """Return the longest prefix that covers a path and can have a password."""
    try:
        is_valid = path.count("/") == 1 or checked_prefix(f"{path}/") == f"{path}/"
    except BadName:
        is_valid = False
    return f"{path}/" if is_valid else _password_prefix(dirname(path))


def objection(keys: KeyReader, plan: KeyPlan) -> str:
    """Return why a site's rule file must stay as it is, or "". Each state on the way is checked."""
    states: list[Wanted | None] = [it.wanted for it in plan.additions]
    if not states and not any(isinstance(it, Drop) for it in plan.changes):
        return ""
    # A file that an import brought may change its own password. A new one must not override another's.
    reach = Reach.LATENT if plan.current else Reach.LIMITED
    for wanted in states or [plan.top]:
        new = NewGuards({plan.name: 0})
        if wanted and not wanted.is_marker:
            if wanted.source.size_bytes > _RULES_MAX_BYTES:
                return f"a site's rule file of more than {_RULES_MAX_BYTES:,} bytes cannot be checked"
            try:
                with keys.source.open(wanted.source) as content:
                    new = NewGuards(uploaded={plan.name: content.read()})
            except Unreadable as error:
                return str(error)
        if found := keys.client.internal.run(_first_exposure, new, reach):
            return f"{found}; change this file in dws if that is intended"
    return ""


async def _first_exposure(client: ClientCalls, new: NewGuards, reach: Reach) -> str:
    review = await Review.start(client, new, reach)
    async for found in review.all((), lambda name: False):
        return str(found)
    return ""
