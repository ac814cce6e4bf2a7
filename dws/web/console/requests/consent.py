"""Refuses a release that would lose a password or replace edits, so that the browser can ask its user."""

from collections.abc import Callable
from typing import Final, NoReturn

from dws.errors import Refused

OPTION: Final = "allow_losses"


class NeedsConsent(Refused):
    """The request would succeed with the parameter `allow_losses`."""


def confirmation(allow_losses: bool) -> Callable[[list[str]], bool] | None:
    """Return the `confirm` argument for a method of `Site`. With None, the losses become warnings."""
    return None if allow_losses else _refuse


def _refuse(losses: list[str]) -> NoReturn:
    raise NeedsConsent("; ".join(losses))
