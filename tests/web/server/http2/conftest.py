import asyncio

import pytest
import uvloop

from tests.web.server.http2.peer import Peer


@pytest.fixture
def loop(caplog):
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        yield runner.get_loop()
    assert not [it for it in caplog.get_records("call") if "internal error" in it.getMessage()]


@pytest.fixture
def peer(loop):
    return Peer(loop)
