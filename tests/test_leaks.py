"""The fixtures of conftest.py fail the very test that leaves something behind, and no other."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

CONFTEST = Path(__file__).with_name("conftest.py")

TESTS = """
import logging, signal, subprocess, sys, threading
import conftest
import psutil
import pytest
import zmq

kept = []
conftest.THREADS_END_WITHIN_S = conftest.PROCESSES_END_WITHIN_S = conftest.TERM_WITHIN_S = 0.1
WAIT = "import sys; print(flush=True); sys.stdin.read()"
# Starts one that waits on the same standard input, and ends or waits with it.
START = f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {WAIT!r}]);"

def start(code):
    process = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    process.stdout.readline()
    kept.append(process)  # while its input is open it waits
    return process

@pytest.fixture(scope="module")
def server():
    code = "import sys; print(flush=True); sys.stdin.readline();" + START + "sys.stdin.read()"
    with start(code) as process:
        yield process
        process.communicate()

def test_leaves_a_child():
    start(WAIT)

def test_leaves_an_orphan():
    start(START).wait()

def test_leaves_a_thread():
    threading.Thread(target=threading.Event().wait, args=(1,), name="idler").start()

def test_leaves_a_socket(context):
    kept.append(context.socket(zmq.DEALER))

@pytest.mark.parametrize("repeat", range(2))
def test_changes_global_settings(repeat):
    assert signal.signal(signal.SIGTERM, print) is not print
    assert logging.root.level == logging.WARNING and logging.lastResort not in logging.root.handlers
    logging.basicConfig(level="INFO", handlers=[logging.lastResort], force=True)

def test_ends_what_it_starts():
    with start(WAIT) as process:
        process.communicate()

def test_has_a_server_start_a_child(server):
    server.stdin.write(b"\\n")
    server.stdin.flush()
    server.stdout.readline()
    assert len(psutil.Process(server.pid).children()) == 1
"""


def test_leak_fixtures_fail_only_the_tests_that_leak(tmp_path: Path) -> None:
    shutil.copy(CONFTEST, tmp_path)
    (tmp_path / "test_them.py").write_text(TESTS, "utf-8")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-pno:cacheprovider", "-pno:randomly", "-rA", "--rootdir=.", "."],
        cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
    )  # fmt: skip
    errors = re.findall(r"^ERROR test_them\.py::test_(\w+) - Failed: (\w+) left ", done.stdout, re.M)
    assert errors == [
        ("leaves_a_child", "processes"),
        ("leaves_an_orphan", "processes"),
        ("leaves_a_thread", "threads"),
        ("leaves_a_socket", "sockets"),
    ], done.stdout + done.stderr
    assert "8 passed, 4 errors" in done.stdout
