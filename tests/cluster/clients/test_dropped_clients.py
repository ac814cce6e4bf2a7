"""Clients and open pages that nobody closed: nothing hangs, all is freed and told.

Each test is a child process of its own, since what it looks for would hang this one.
"""

import subprocess
import sys
from textwrap import dedent

import pytest

from tests.launcher.launch import NodeCluster

pytestmark = pytest.mark.slow

#: For what hangs.
WITHIN_S = 300.0

BEGIN = """
    import gc, os, sys, warnings
    import dws
    endpoint = sys.argv[1]

    def lent():
        return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))
"""


@pytest.fixture(scope="module")
def running(shared_nodes: NodeCluster) -> NodeCluster:
    shared_nodes.admin.put({"/g": b"good", "/large": bytes(3 << 20)})
    return shared_nodes


def run(running: NodeCluster, script: str, *flags: str) -> subprocess.CompletedProcess[str]:
    """Run it as a program, which has to succeed."""
    command = [sys.executable, *flags, "-c", dedent(BEGIN) + dedent(script), running.endpoint]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, done.stderr
    return done


def test_unclosed_clients_are_freed_immediately_with_a_warning(running: NodeCluster) -> None:
    script = """
        with dws.connect(endpoint) as client:  # loads whatever is loaded once
            client.get("/g")
        before = lent()
        gc.disable()
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            for number in range(30):
                assert dws.connect(endpoint).get("/g") == b"good"
                dws.connect(endpoint).put({f"/put/{number}": b"x"})
                assert dws.connect(endpoint).open("/large").read(9) == bytes(9)
        assert lent() == before, (lent(), before)
        texts = [str(each.message) for each in told if each.category is ResourceWarning]
        assert texts.count(f"unclosed client of {endpoint}") == 90, texts
        assert texts.count("unclosed page /large") == 30, texts
        assert len(texts) == 120, texts
    """
    run(running, script)


def test_garbage_collected_clients_leak_no_descriptors_or_threads(running: NodeCluster) -> None:
    script = """
        with dws.connect(endpoint) as client:
            client.get("/g")
        before = lent()
        for number in range(30):
            client = dws.connect(endpoint)
            page = client.open("/large")
            client.itself, page.itself = client, page
            assert client.get("/g") == b"good"
        del client, page
        gc.collect()
        assert lent() == before, (lent(), before)
    """
    run(running, script)


def test_program_with_unclosed_clients_exits_cleanly(running: NodeCluster) -> None:
    script = """
        import threading
        client = dws.connect(endpoint)
        page = client.open("/large")
        looped = dws.connect(endpoint)
        looped.itself = looped
        looped.get("/g")
        dws.kept = dws.connect(endpoint)
        dws.kept.get("/g")
        used = threading.Event()

        def use():
            client = dws.connect(endpoint)
            while client.get("/g"):
                used.set()

        threading.Thread(target=use, daemon=True).start()
        used.wait()
        print("done")
    """
    done = run(running, script, "-W", "always::ResourceWarning")
    assert (done.stdout, done.stderr) == ("done\n", "")
