"""Detects a cluster for development, so that commands that are meant for it do not use a saved login."""

import os
import socket
from typing import Final

from dws.protocol.addresses import EXAMPLE, host_port
from dws.settings.destination import LocalCluster

#: Windows takes two seconds to report a closed port, while an open one answers at once.
_CONNECT_TIMEOUT_S: Final = 0.05
_GREETING_TIMEOUT_S: Final = 2.0


def find_local_cluster(endpoint: str = EXAMPLE) -> LocalCluster:
    try:
        socket.create_connection(host_port(endpoint), _CONNECT_TIMEOUT_S).close()
    except OSError:
        return LocalCluster.STOPPED if os.path.isdir("dws-data") else LocalCluster.ABSENT
    from dws.auth.key_mismatch import refusal

    # A command without a key cannot be meant for a cluster that requires one.
    return LocalCluster.ABSENT if refusal(endpoint, None, _GREETING_TIMEOUT_S) else LocalCluster.RUNNING
