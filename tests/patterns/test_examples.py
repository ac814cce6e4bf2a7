"""The examples that are made of patterns alone, run as a reader runs them."""

import ast
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import zmq

from examples import rendezvous_or_classic, task_farm
from patterns.request_reply import Requester
from tests.support.waiting import until

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"
MADE_OF_PATTERNS = ("task_farm", "rendezvous_or_classic")
WITHIN_MS = 60_000
SQUARES = [number**2 for number in range(20)]


def example(name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "error", "-m", f"examples.{name}", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", MADE_OF_PATTERNS)
def test_example_depends_only_on_patterns_and_pyzmq(name: str) -> None:
    tree = ast.parse((EXAMPLES / f"{name}.py").read_text("utf-8"))
    tops = {
        (node.module if isinstance(node, ast.ImportFrom) else node.names[0].name).partition(".")[0]
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom) and (isinstance(node, ast.Import) or node.module)
    }
    assert tops - set(sys.stdlib_module_names) <= {"patterns", "zmq"}


def test_the_task_farm_stays_short() -> None:
    assert len((EXAMPLES / "task_farm.py").read_text("utf-8").splitlines()) < 100


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [False, True], ids=["loading", "busy"])
@pytest.mark.parametrize("name", ["task_farm", "one_at_a_time", "load_any_router"])
def test_example_exits_quietly_and_cleans_up_on_ctrl_c(name: str, is_busy: bool, tmp_path: Path) -> None:
    psutil = pytest.importorskip("psutil")
    if name == "load_any_router":
        pytest.importorskip("loadgen.cli")
    process = subprocess.Popen(
        [sys.executable, "-m", f"examples.{name}"], cwd=ROOT, env=os.environ | {"TMPDIR": str(tmp_path)},
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, start_new_session=True,
    )  # fmt: skip
    program = psutil.Process(process.pid)
    until(lambda: catches(process.pid, signal.SIGTERM), "it hears signals")
    if is_busy:
        until(program.children, "it has started others")
    # As a terminal does: to all that it has started and that share its terminal.
    os.killpg(process.pid, signal.SIGINT)
    _, errors = process.communicate()
    assert (process.returncode, errors) == (130, "")
    assert not list(tmp_path.iterdir())


def catches(pid: int, number: int) -> bool:
    """Whether the process has a handler for this signal, which Python itself does not install for SIGTERM."""
    lines = Path(f"/proc/{pid}/status").read_text("ascii").splitlines()
    [caught] = [int(line.split()[1], 16) for line in lines if line.startswith("SigCgt:")]
    return bool(caught >> (number - 1) & 1)


@pytest.mark.slow
def test_task_farm_completes_all_tasks_when_a_worker_dies() -> None:
    done = example("task_farm", "3")
    assert done.returncode == 0, done.stderr
    assert "a worker dies" in done.stdout and "reassigning it" in done.stdout
    assert f"20 of 20 tasks done: {SQUARES}" in done.stdout
    assert done.stderr == ""


class Farm:
    """The task farm's queue, and one worker that is played by the test. Times are made up."""

    def __init__(self, make: Callable[..., zmq.Socket[bytes]], until: Callable[..., None]) -> None:
        router, self.dealer = make(zmq.ROUTER), make(zmq.DEALER)
        router.bind("inproc://farm")
        self.dealer.connect("inproc://farm")
        self.queue = task_farm.Queue(router)
        self.worker: Requester[None] = Requester(first_id=1)
        self.until = until

    def ask(self, result: str = "") -> int:
        number, frame = self.worker.request(result.encode(), None, 0.0)
        self.dealer.send(frame)
        self.until(lambda: self.queue.service.drain(1))
        return number

    def task(self) -> tuple[int, bytes]:
        """(request, task) of the reply that is here now."""
        assert self.dealer.poll(WITHIN_MS)
        reply = self.worker.receive(self.dealer.recv())
        assert reply is not None
        return reply[0], bytes(reply[2])


def test_task_farm_replies_to_the_latest_request_of_a_waiting_worker(
    make: Callable[..., zmq.Socket[bytes]], until: Callable[..., None]
) -> None:
    farm = Farm(make, until)
    last = [farm.ask() for _ in range(10)][-1]
    assert len(farm.queue.service.replier) == 1, "it is owed one task, however often it asked"
    farm.queue.tasks.offer("new", "7")
    farm.queue.on_round(0.0)
    assert farm.task() == (last, b"7")
    farm.ask("7 49")
    assert farm.queue.done == {"7": "49"}


def test_task_farm_accepts_a_late_result_without_reassigning_the_task(
    make: Callable[..., zmq.Socket[bytes]], until: Callable[..., None]
) -> None:
    farm = Farm(make, until)
    farm.ask()
    farm.queue.tasks.offer("new", "7")
    farm.queue.on_round(0.0)
    assert farm.task()[1] == b"7"
    farm.queue.on_round(2 * task_farm.RESULT_S)
    farm.ask("7 49")
    farm.queue.on_round(2 * task_farm.RESULT_S)
    assert (farm.queue.done, farm.queue.given) == ({"7": "49"}, {}), "it is not given again"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["task_farm", "one_at_a_time"])
def test_a_script_runs_from_any_directory(name: str, tmp_path: Path) -> None:
    # Where patterns are installed and examples are not.
    (tmp_path / "patterns").symlink_to(ROOT / "patterns")
    command = [sys.executable, EXAMPLES / f"{name}.py"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True,
        check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "1"])
def test_task_farm_reports_its_progress_and_fails_if_no_worker_is_left(workers: str) -> None:
    done = example("task_farm", workers)
    assert done.returncode == 1
    assert f"{3 * int(workers)} of 20 tasks done" in done.stdout


@pytest.mark.slow
def test_rendezvous_moves_the_least_and_the_classic_scheme_about_half(
    is_release_run: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if not is_release_run:
        monkeypatch.setattr(rendezvous_or_classic, "SERVERS", rendezvous_or_classic.SERVERS[:4])
    rendezvous_or_classic.main()
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if line.endswith("%)")]
    assert len(rows) > 10
    for *_, classic, _, _, rendezvous, least in rows:
        assert float(classic.rstrip("%")) > 40
        assert abs(float(rendezvous.rstrip("%")) - float(least.strip("(%)"))) < 1.5
