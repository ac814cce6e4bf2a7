"""Asks the web servers for their traffic totals in the background, and feeds them to a TrafficHistory."""

import asyncio
import logging
import time
from typing import Final

from dws.console.services.traffic import TrafficHistory
from dws.errors import DwsError
from dws.protocol.messages import DEAD, SUSPECT, ServerStatus
from dws.sdk.async_client import AsyncClient

_log = logging.getLogger("dws.console")

_SAMPLE_EVERY_S: Final = 10.0


async def sample_traffic(client: AsyncClient, history: TrafficHistory) -> None:
    """Run until cancelled. Traffic that a failed sample misses is counted by the next one."""
    while True:
        try:
            servers = (await client.status()).servers
        except DwsError as error:
            _log.debug("cannot sample the traffic: %s", error)
        else:
            history.keep_servers({server.number for server in servers})
            for server in servers:
                if server.state not in (DEAD, SUSPECT):
                    await _sample(client, server, history)
        await asyncio.sleep(_SAMPLE_EVERY_S)


async def _sample(client: AsyncClient, server: ServerStatus, history: TrafficHistory) -> None:
    try:
        stats = await client.node_stats(server.name, 0, server.number)
    except DwsError as error:
        _log.debug("cannot sample the traffic of %s: %s", server.name, error)
    else:
        history.add(server.number, stats.sites or (), time.time())
