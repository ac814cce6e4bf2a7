"""A front end's heartbeats, over real sockets."""

import asyncio
from unittest.mock import AsyncMock, Mock

import zmq

from dws.protocol.messages import FRONT_END_TOPIC, decode_front_end_beat
from dws.runtime.endpoints import BEATS_OFFSET
from dws.web.base.health import Heartbeat
from tests.balancer.test_front_ends import beat


def test_heartbeats_reach_a_balancer_and_announce_a_stop(context, sockets):
    balancer = sockets(zmq.SUB, SUBSCRIBE=b"")
    balancer.subscribe(FRONT_END_TOPIC)
    port = balancer.bind_to_random_port("tcp://127.0.0.1") - BEATS_OFFSET

    async def next_beat():
        while not balancer.poll(0):
            await asyncio.sleep(0.005)
        return decode_front_end_beat(balancer.recv().removeprefix(FRONT_END_TOPIC))

    async def scenario():
        link = Mock(loop=asyncio.get_running_loop(), key=None, keyring=None, lookups=AsyncMock())
        link.calls.context = context
        link.balancers.endpoints = [f"tcp://127.0.0.1:{port}"]
        heartbeat = Heartbeat(link, beat())
        heartbeat.start()
        try:
            assert [await next_beat() for _ in range(3)] == [beat()] * 3
        finally:
            heartbeat.stop()
        while not (await next_beat()).is_stopping:
            pass

    asyncio.run(asyncio.wait_for(scenario(), 60))
