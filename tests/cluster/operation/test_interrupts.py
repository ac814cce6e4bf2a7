"""Every program, told to end in the midst of what it does: its exit code, and that nothing is left.

The program signals itself when it first calls a certain function, so the moment is always the same, and at
its worst: in a `__del__`, where Python drops whatever exception a signal raises.
"""

import os
import pty
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import pytest

from patterns.zeromq.interrupts import SIGNALS
from tests.cluster.actions import unused_endpoint

ROOT = Path(__file__).resolve().parents[3]
WITHIN_S = 100.0

#: Signals itself at the first call of a function: in its file, by its qualified name.
AT_CALL = """
import os, runpy, signal, sys
file, _, function = {moment!r}.partition(":")

def tell():
    os.kill(os.getpid(), {number})

class Dropping:
    def __del__(self):
        tell()

def look(frame, *_):
    code = frame.f_code
    if code.co_qualname == function and code.co_filename.endswith(file):
        sys.settrace(None)
        {tell}()

sys.settrace(look)
sys.argv = {command!r}
if sys.argv[0].endswith(".py"):
    sys.path.insert(0, "")
    runpy.run_path(sys.argv[0], run_name="__main__")
else:
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""

DRILL: Final = (
    "loadgen drill --seed 1 --seconds 3000 --rounds 1000 --webservers 3 --pages 40 --large 1MiB --fault "
)
CLUSTER: Final = "run_cluster.py --data data --port 0 --http-port 0 --webservers 2 --site examples/site"

#: Command, the moment, and the exit code.
MOMENTS: Final = [
    (DRILL + "busy", "subprocess.py:Popen._execute_child", 130),
    (DRILL + "busy", "drill/workload.py:Workload.start", 130),
    (CLUSTER, "supervisor/supervisor.py:Supervisor.wait_until_alive", 130),
    ("dws cluster run --data data --port 0 --no-http", "supervisor/supervisor.py:Supervisor.wait", 0),
    ("loadgen scale --webservers 2 --duration 3000", "loadgen/clients.py:Conversation.until_finished", 130),
    ("loadgen demo", "loadgen/demo.py:Story._store", 130),
    ("loadgen run -b NOWHERE --timeout 3000", "thread_runner.py:Runner.pump", 130),
    ("loadgen.echo --seconds 600", "loadgen/echo.py:bare_rate", 130),
    ("dws serve balancer --port 0 --data data", "nodes/balancer_node.py:BalancerNode.__init__", 130),
    ("dws serve balancer --port 0 --data data", "zeromq/reactor.py:Reactor.run", 0),
    ("patterns demo heartbeat", "demos/processes.py:Parent.start", 130),
]
RELEASE_MOMENTS: Final = [
    (DRILL + "partition", "drill/relay.py:Relay.__init__", 130),
    (DRILL + "balancer", "drill/cluster.py:DrillCluster.kill", 130),
    (CLUSTER, "supervisor/supervisor.py:Supervisor._upload_site", 130),
    (CLUSTER, "supervisor/supervisor.py:Supervisor.wait", 0),
]


#: A disk that fails when a node stops: the last that its thread was given is told by `close`.
FAILING = """
from patterns.zeromq.writer import Writer

def close(self, close=Writer.close):
    close(self)
    if self._thread.name == {thread!r}:
        raise OSError("the disk has failed")

Writer.close = close
"""


def end(
    directory: Path, command: str, moment: str, number: int, tell: str, before: str = ""
) -> tuple[int, str]:
    """Exit code and standard error of a program that was told to end; nothing is left but its data.

    That no process is left is what the fixture looks at.
    """
    # Not in `directory`: the path of an ipc socket has some hundred characters.
    temporary = Path(tempfile.mkdtemp(prefix="dws-"))
    command = command.replace("NOWHERE", unused_endpoint())
    words = [word.replace("examples", str(ROOT / "examples")) for word in command.split()]
    words[0] = str(ROOT / words[0]) if words[0].endswith(".py") else words[0]
    program = AT_CALL.format(moment=moment, number=int(number), command=words, tell=tell)
    done = subprocess.run(
        [sys.executable, "-c", before + program],
        cwd=directory, capture_output=True, text=True, timeout=WITHIN_S, check=False,
        env={**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(temporary), "DWS_CONFIG": ""},
    )  # fmt: skip
    print(done.stdout)
    left = list(temporary.iterdir())
    shutil.rmtree(temporary)
    assert not left
    assert {path.name for path in directory.iterdir()} <= {"data"}
    assert not list(directory.rglob("cluster.json")) and not list(directory.rglob("node.json"))
    return done.returncode, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "moment", "code"),
    [*MOMENTS, *(pytest.param(*it, marks=pytest.mark.release) for it in RELEASE_MOMENTS)],
)
def test_signalled_program_exits_cleanly_and_leaves_no_temporary_files(
    command: str, moment: str, code: int, tmp_path: Path, seed: int
) -> None:
    found, said = end(tmp_path, command, moment, SIGNALS[seed % len(SIGNALS)], "Dropping")
    assert found == code, said
    assert "Traceback" not in said


@pytest.mark.parametrize("number", SIGNALS)
def test_signal_interrupts_a_command_that_waits_for_a_reply(number: int, tmp_path: Path) -> None:
    command = "dws ls -b NOWHERE --timeout 3000"
    found, said = end(tmp_path, command, "thread_runner.py:Runner.pump", number, "tell")
    assert (found, said.strip()) == (130, "dws: interrupted")


@pytest.mark.parametrize(
    ("command", "thread"),
    [("serve balancer", "dws-writer"), ("serve webserver --name web-1 -b NOWHERE", "dws-checker")],
)
def test_node_exits_with_1_if_its_disk_fails_during_shutdown(
    command: str, thread: str, tmp_path: Path
) -> None:
    command = f"dws {command} --port 0 --data data"
    failing = FAILING.format(thread=thread)
    found, said = end(tmp_path, command, "zeromq/reactor.py:Reactor.run", SIGNALS[1], "tell", failing)
    assert found == 1
    assert "the disk has failed" in said


@pytest.mark.slow
def test_cluster_shuts_down_cleanly_when_its_terminal_is_closed(tmp_path: Path) -> None:
    """Though nobody is there any more to be told."""
    program = (
        "import fcntl, runpy, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); sys.path.insert(0, '')"
    )
    program += "; runpy.run_path('run_cluster.py', run_name='__main__')"
    flags = ["--data", str(tmp_path / "data"), "--port", "0", "--no-http", "--webservers", "2"]
    ours, theirs = pty.openpty()
    with os.fdopen(ours, "rb", buffering=0) as terminal:
        running = subprocess.Popen(
            [sys.executable, "-c", program, *flags],
            cwd=ROOT, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True,
        )  # fmt: skip
        os.close(theirs)
        said = b""
        while b"up: try" not in said:
            said += terminal.read(4096)
    assert running.wait(WITHIN_S) == 0
    assert not (tmp_path / "data" / "cluster.json").exists()
