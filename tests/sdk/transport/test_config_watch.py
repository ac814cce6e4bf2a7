"""Only a process with visitors holds the lease on the configuration."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from dws.client.lookup import Lookup
from dws.client.operation import Directory
from dws.protocol.names import CONFIG_PREFIX
from dws.sdk.transport.config_watch import ConfigWatch


@pytest.mark.parametrize(("is_periodic", "lookup_count", "takes_lease"), [(True, 1, False), (False, 2, True)])
def test_periodic_calls_share_a_lookup_and_take_no_lease(is_periodic, lookup_count, takes_lease):
    async def read_twice():
        calls.loop = Mock(time=lambda: 100.0, create_task=asyncio.create_task)
        watch = ConfigWatch(calls, "tcp://balancer:5600", lookups, has_keys=False)
        await watch.current(is_periodic=is_periodic)
        await watch.recent(is_periodic=is_periodic)

    calls = Mock(directory=Directory())
    lookups = Mock(locate=AsyncMock(return_value=Lookup((CONFIG_PREFIX,), {}, None)))
    asyncio.run(read_twice())
    assert (lookups.locate.await_count, calls.call.called) == (lookup_count, takes_lease)
