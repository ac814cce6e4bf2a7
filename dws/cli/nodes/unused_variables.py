"""Warns of the `DWS_` variables that have no effect on a command that starts nodes.

They are not errors, because the nodes of a host often share one environment.
"""

from collections.abc import Collection, Mapping
from typing import Final

from dws.cli import output
from dws.settings.declarations import DECLARATIONS
from dws.settings.resolution import Settings

#: A shell often has these for the client commands that follow.
_CLIENT_KEYS: Final = ("balancer", "timeout_s", "key", "gateway", "token", "allow_http", "profile")


def warn_of_unused(
    settings: Settings, command: str, used: Collection[str], flags: Mapping[str, str] | None = None
) -> None:
    """Warn of each variable whose setting key is not in `used`. `flags` has the flags to suggest, by key."""
    for variable in settings.unknown_variables():
        output.warn(f"unknown variable {variable} has no effect")
    for setting in DECLARATIONS:
        if setting.key in (*used, *_CLIENT_KEYS) or not settings.has_variable(setting.key):
            continue
        text = f"{setting.variable} has no effect on `{command}`"
        if flags and setting.key in flags:
            text += f"; use {flags[setting.key]}"
        output.warn(text)
