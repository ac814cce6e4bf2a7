"""How programs end by signals. Each is a process, which signals itself at the moment in question."""

import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from patterns.zeromq import interrupts

ROOT = Path(__file__).resolve().parents[3]
WITHIN_S = 60.0

BEGIN = """
import os, signal, subprocess, sys, threading, time
from patterns.zeromq import interrupts
interrupts.begin("program: interrupted")
interrupts._TOGETHER_S = 0.0
number = int(sys.argv[1])

def tell():
    os.kill(os.getpid(), number)
"""


def play(
    program: str, number: int = signal.SIGINT, *, begin: str = BEGIN, ignored: int = 0
) -> "subprocess.CompletedProcess[str]":
    """Run this text to its end."""

    def ignore() -> None:
        if ignored:
            signal.signal(ignored, signal.SIG_IGN)

    return subprocess.run(
        [sys.executable, "-c", begin + program, str(int(number))],
        cwd=ROOT, capture_output=True, text=True, timeout=WITHIN_S, check=False, preexec_fn=ignore,
    )  # fmt: skip


@pytest.mark.parametrize("number", interrupts.SIGNALS)
def test_signal_exits_the_program_immediately_by_default(number: int) -> None:
    done = play("try: tell()\nfinally: print('not reached')", number)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "program: interrupted\n")


@pytest.mark.parametrize("number", interrupts.SIGNALS)
def test_signal_kills_descendants_and_removes_the_scratch_directory(number: int, tmp_path: Path) -> None:
    """The descendants include a grandchild, and a stopped process that cannot handle signals."""
    psutil = pytest.importorskip("psutil")
    done = play(
        "from pathlib import Path\n"
        f"with interrupts.scratch('left-', Path({str(tmp_path)!r})) as place:\n"
        "    (place / 'file').write_text('x')\n"
        "    sleep = 'import time; time.sleep(1000)'\n"
        "    grandchild = f'import subprocess, sys; subprocess.run([sys.executable, \"-c\", {sleep!r}])'\n"
        "    for words in (sleep, grandchild):\n"
        "        child = subprocess.Popen([sys.executable, '-c', words], start_new_session=True)\n"
        "    while not interrupts._descendants(child.pid): time.sleep(0.01)\n"
        "    os.kill(child.pid, signal.SIGSTOP)\n"
        "    print(*interrupts._descendants(os.getpid()), flush=True)\n"
        "    tell()\n",
        number,
    )
    assert done.returncode == 130
    pids = [int(pid) for pid in done.stdout.split()]
    assert len(pids) == 3 and not any(
        psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE for pid in pids
    )
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("number", interrupts.SIGNALS)
def test_noted_signal_interrupts_only_at_explicit_checks(number: int) -> None:
    done = play(
        "with interrupts.noted():\n"
        "    interrupts.check()\n"
        "    tell()\n"
        "    print('whole', interrupts.is_noted(), interrupts.wait(1000))\n"
        "    thread = threading.Thread(target=interrupts.check); thread.start(); thread.join()\n"
        "    with interrupts.noted(): print('within', interrupts.is_noted())\n"
        "    try: interrupts.sleep(1000)\n"
        "    except KeyboardInterrupt: print('in order')\n"
        "interrupts.check()\n"
        "threading.Thread(target=time.sleep, args=(1000,)).start()\n"
        "interrupts.leave(130)\n",
        number,
    )
    assert (done.returncode, done.stderr) == (130, "")
    assert done.stdout == "whole True True\nwithin True\nin order\n"


STUCK = {
    "in a lock": "lock = threading.Lock(); lock.acquire(); tell(); {again}; lock.acquire()",
    "in a loop that does not look": "tell(); {again}\n    while True: pass",
    "at its end, by a thread": "tell(); {again}; threading.Thread(target=time.sleep, args=(1000,)).start()",
}


@pytest.mark.parametrize("stuck", STUCK)
@pytest.mark.parametrize("is_told_again", [False, True])
def test_stuck_program_is_terminated_by_a_timeout_or_a_second_signal(stuck: str, is_told_again: bool) -> None:
    """When its time is over, or as soon as it is told again."""
    # At exit, Python 3.14 postpones a signal that arrives just as a thread that it waits for ends.
    timer = "timer = threading.Timer(0.3, tell); timer.daemon = True; timer.start()"
    again = timer if is_told_again else "pass"
    in_order_s = 1000 if is_told_again else 0.3
    done = play(f"with interrupts.noted({in_order_s}):\n    {STUCK[stuck].format(again=again)}\n")
    assert (done.returncode, done.stderr) == (130, "program: interrupted\n")


def test_signal_raises_keyboard_interrupt_inside_a_raised_block() -> None:
    done = play(
        "try:\n"
        "    with interrupts.raised():\n"
        "        tell(); time.sleep(1000)\n"
        "except KeyboardInterrupt: print('raised', flush=True); interrupts.leave(130)\n"
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, "raised\n", "")


def test_program_exits_even_if_python_swallows_the_keyboard_interrupt() -> None:
    done = play(
        "class Dropping:\n"
        "    def __del__(self): tell(); time.sleep(1000)\n"
        "with interrupts.raised(0.3):\n"
        "    Dropping()\n"
        "    print('dropped', flush=True)\n"
        "    time.sleep(1000)\n"
    )
    assert (done.returncode, done.stdout) == (130, "dropped\n")
    assert done.stderr.startswith("Exception ignored") and "<function Dropping.__del__" in done.stderr
    assert done.stderr.endswith("program: interrupted\n")


def test_signals_in_quick_succession_count_as_one_signal() -> None:
    """timeout(1) sends two."""
    done = play(
        "interrupts._TOGETHER_S = 0.5\n"
        "with interrupts.noted():\n"
        "    tell(); tell()\n"
        "    time.sleep(0.7)\n"
        "    print('in order')\n"
    )
    assert (done.returncode, done.stdout) == (0, "in order\n")


def test_ignored_sigint_is_handled_but_ignored_sighup_stays_ignored() -> None:
    assert play("tell(); print('goes on')", signal.SIGINT, ignored=signal.SIGINT).returncode == 130
    assert play("tell(); print('goes on')", signal.SIGHUP, ignored=signal.SIGHUP).stdout == "goes on\n"


def test_a_library_leaves_the_second_signal_to_its_program() -> None:
    done = play(
        "try:\n"
        "    with interrupts.noted():\n"
        "        tell(); print('noted', interrupts.is_noted())\n"
        "        tell(); print('not reached')\n"
        "except KeyboardInterrupt: print('as before')\n",
        begin=BEGIN.replace('interrupts.begin("program: interrupted")\n', ""),
    )
    assert (done.returncode, done.stdout) == (0, "noted True\nas before\n")


def test_scratch_directory_is_private_and_removed_on_exit() -> None:
    with interrupts.scratch("dws-test-") as place:
        assert place.parent == Path(tempfile.gettempdir())
        assert place.stat().st_mode & 0o777 == 0o700
        (place / "file").touch()
    assert not place.exists()
    assert not interrupts.leftovers
