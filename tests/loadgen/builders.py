"""Histograms, worker teams and server threads for the tests of the load generator."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from socketserver import TCPServer

from loadgen.histogram import Histogram
from loadgen.talk import Work
from loadgen.worker import Team


def histogram_of(times_s: Iterable[float]) -> Histogram:
    histogram = Histogram()
    for time_s in times_s:
        histogram.record(time_s)
    return histogram


def times_ms(*milliseconds: float) -> Histogram:
    return histogram_of(time_ms / 1000 for time_ms in milliseconds)


def prepared(work: Work, scenario: Callable) -> Team:
    """Return a team whose threads have connected and wait for the start."""
    team = Team(work, scenario)
    error = team.prepare()
    assert error is None, error
    return team


def finished(work: Work, scenario: Callable) -> Team:
    """Return a team that has done its warm-up and all its work."""
    team = prepared(work, scenario)
    team.go(time.monotonic() + work.plan.warmup_s)
    team.join()
    return team


@contextmanager
def serving(server: TCPServer) -> Iterator[str]:
    """Run the server in a thread, and yield its URL."""
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}"
    finally:
        server.shutdown()
        thread.join()
