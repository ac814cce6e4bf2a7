"""Clients and open pages that nobody closed: nothing hangs, all is freed and told.

Each test is a child process of its own, since what it looks for would hang this one.
"""

import subprocess
import sys
from textwrap import dedent

import pytest

from tests.cluster.clients.routes import Route, route_to

pytestmark = pytest.mark.slow

#: For what hangs.
WITHIN_S = 300.0

BEGIN = """
    import gc, os, sys, time, warnings
    import dws
    endpoint, token = sys.argv[1:]

    def lent():
        descriptors, deadline = len(os.listdir("/proc/self/fd")), time.monotonic() + 60
        # Linux still lists a thread for a moment after it has been joined.
        while (threads := len(os.listdir("/proc/self/task"))) > 1 and time.monotonic() < deadline:
            time.sleep(0.01)
        return descriptors, threads
"""


@pytest.fixture(scope="module", params=["direct", "tunnel"])
def route(request: pytest.FixtureRequest) -> Route:
    return route_to(request)


def run(route: Route, script: str, *flags: str) -> subprocess.CompletedProcess[str]:
    """Run it as a program, which has to succeed."""
    command = [sys.executable, *flags, "-c", dedent(BEGIN) + dedent(script), *route]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, done.stderr
    return done


def test_unclosed_clients_are_freed_immediately_with_a_warning(route: Route) -> None:
    script = """
        with dws.connect(endpoint, token=token) as client:  # loads whatever is loaded once
            client.get("/route/g")
        before = lent()
        gc.disable()
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            for number in range(30):
                assert dws.connect(endpoint, token=token).get("/route/g") == b"good"
                dws.connect(endpoint, token=token).put({f"/route/put/{number}": b"x"})
                assert dws.connect(endpoint, token=token).open("/route/large").read(9) == bytes(range(9))
        assert lent() == before, (lent(), before)
        texts = [str(each.message) for each in told if each.category is ResourceWarning]
        assert texts.count(f"unclosed client of {endpoint}") == 90, texts
        assert texts.count("unclosed file /route/large") == 30, texts
        assert len(texts) == 120, texts
    """
    run(route, script)


def test_garbage_collected_clients_leak_no_descriptors_or_threads(route: Route) -> None:
    script = """
        with dws.connect(endpoint, token=token) as client:
            client.get("/route/g")
        before = lent()
        for number in range(30):
            client = dws.connect(endpoint, token=token)
            page = client.open("/route/large")
            client.itself, page.itself = client, page
            assert client.get("/route/g") == b"good"
        del client, page
        gc.collect()
        assert lent() == before, (lent(), before)
    """
    run(route, script)


def test_program_with_unclosed_clients_exits_cleanly(route: Route) -> None:
    script = """
        import threading
        client = dws.connect(endpoint, token=token)
        page = client.open("/route/large")
        looped = dws.connect(endpoint, token=token)
        looped.itself = looped
        looped.get("/route/g")
        dws.kept = dws.connect(endpoint, token=token)
        dws.kept.get("/route/g")
        used = threading.Event()

        def use():
            client = dws.connect(endpoint, token=token)
            while client.get("/route/g"):
                used.set()

        threading.Thread(target=use, daemon=True).start()
        used.wait()
        print("done")
    """
    done = run(route, script, "-W", "always::ResourceWarning")
    assert (done.stdout, done.stderr) == ("done\n", "")
