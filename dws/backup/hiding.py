"""Temporary passwords for public pages, while a restore or an import makes their older versions current."""

import secrets
from collections.abc import Iterable
from contextlib import suppress
from posixpath import commonpath, dirname
from typing import Final

from dws.errors import BadName, NotInForce
from dws.sdk.client import Client
from dws.tenancy.passwords import checked_prefix

#: More pages than this share the password of their common folder, because each password is a setting.
_PASSWORDS_MAX: Final = 8


def hide(client: Client, user: str, names: Iterable[str]) -> None:
    """Give pages a password that nobody knows. It outlasts a kill, and does not affect signed requests."""
    paths: list[str] = []
    for number, name in enumerate(names):
        paths = [*paths, name] if number < _PASSWORDS_MAX else [commonpath([*paths, name])]
    for prefix in set(map(_password_prefix, paths)):
        with suppress(NotInForce):  # a host that lacks the password also lacks the pages that follow it
            client.set_password(prefix, user, secrets.token_urlsafe(), allow_public=True, allow_losses=True)


def reveal(client: Client, user: str, path: str) -> None:
    """Remove the passwords that `hide` has set below a path, in this run or an earlier one."""
    folder = _password_prefix(path)
    for password in client.passwords():
        if password.user == user and password.prefix.startswith(folder):
            client.remove_password(password.prefix, user, allow_public=True, allow_losses=True)


def _password_prefix(path: str) -> str:
    """Return the longest prefix that covers a path and can have a password."""
    path = path.removesuffix("/")
    try:
        is_valid = path.count("/") <= 1 or checked_prefix(f"{path}/") == f"{path}/"
    except BadName:
        is_valid = False
    return f"{path}/" if is_valid else _password_prefix(dirname(path))
