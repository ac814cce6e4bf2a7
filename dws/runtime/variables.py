"""Tells dws's own environment variables from those that only share their prefix."""

import re
from collections.abc import Mapping
from typing import Final

PREFIX: Final = "DWS_"
#: This variable holds the recovery key. It is no setting, because no settings file may store it.
BACKUP_KEY_VARIABLE: Final = f"{PREFIX}BACKUP_KEY"
#: Kubernetes sets these in every pod of a namespace that has a service named `dws` or `dws-…`.
_SERVICE_LINK: Final = re.compile(
    r"""(?x)
      \w+_PORT=(tcp|udp|sctp)://
    | \w+_PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?=
    | \w+_SERVICE_(HOST|PORT\w*)=
    """
)


def is_setting(variable: str) -> bool:
    """Return True if a variable's name is that of a setting, or could be."""
    return variable.startswith(PREFIX) and not variable.startswith(f"{PREFIX}TEST_")


def is_service_link(name: str, text: str) -> bool:
    """Return True if a variable is one that Kubernetes sets for a service."""
    return _SERVICE_LINK.match(f"{name}={text}") is not None


def own_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are meant for dws. An empty one counts as unset, as in systemd unit files."""
    return {
        name: text
        for name, text in environ.items()
        if is_setting(name) and text and not is_service_link(name, text)
    }
