"""The doctor on an event loop, with a balancer that never answers."""

import asyncio
import socket
import time

from dws.doctor import background
from dws.errors import TimedOut


def test_callers_share_one_run_whose_thread_ends_at_the_timeout(monkeypatch):
    monkeypatch.setattr(background, "_TIMEOUT_S", 0.2)

    async def ask_twice(doctor):
        return await asyncio.gather(doctor.diagnose(), doctor.diagnose(), return_exceptions=True)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        doctor = background.Doctor(f"tcp://127.0.0.1:{silent.getsockname()[1]}", None)
        started_at = time.monotonic()
        first, second = asyncio.run(ask_twice(doctor))
    assert first is second and isinstance(first, TimedOut)
    # asyncio.run waits for the thread, whose request would take 10 s.
    assert time.monotonic() - started_at < 8
