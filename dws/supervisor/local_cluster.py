"""Detects a cluster for development, so that commands that are meant for it do not use a saved login."""

import os
import socket
from typing import Final
from urllib.parse import urlsplit

from dws.protocol.addresses import EXAMPLE, host_port
from dws.settings.destination import LocalCluster

#: Windows takes two seconds to report a closed port, while an open one answers at once.
_CONNECT_TIMEOUT_S: Final = 0.05
_GREETING_TIMEOUT_S: Final = 2.0


def find_local_cluster(gateway: str, endpoint: str = EXAMPLE) -> LocalCluster:
    """Return the cluster's state. `gateway` is the URL of a gateway on this computer, or ""."""
    try:
        socket.create_connection(host_port(endpoint), _CONNECT_TIMEOUT_S).close()
    except OSError:
        return LocalCluster.STOPPED if os.path.isdir("dws-data") else LocalCluster.ABSENT
    from dws.auth.key_mismatch import refusal
    from dws.sdk.client import connect

    # A command without a key cannot be meant for a cluster that requires one.
    if refusal(endpoint, None, _GREETING_TIMEOUT_S):
        return LocalCluster.ABSENT
    if gateway:
        with connect(endpoint) as client:
            status = client.status()
        urls = [it.url for it in status.front_ends] + [it.http_endpoint for it in status.servers]
        if urlsplit(gateway).port in {urlsplit(url).port for url in urls if url}:
            return LocalCluster.BEHIND_GATEWAY
    return LocalCluster.RUNNING
