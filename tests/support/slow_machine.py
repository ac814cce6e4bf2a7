"""python tests/support/slow_machine.py COMMAND...: run it as on a slow or busy machine.

Beside it go busy loops, three for each core, so that each of its processes gets about a quarter of one. They
end with this process however that ends, and after two hours at the latest. The status is the command's.
"""

import os
import signal
import subprocess
import sys
from types import FrameType

LOOPS_A_CORE = 3
AT_MOST_S = 7200
LOOP = """
import os, sys, time
parent, end = int(sys.argv[1]), time.monotonic() + float(sys.argv[2])
while os.getppid() == parent and time.monotonic() < end:
    for _ in range(100_000):
        pass
"""


def main(command: list[str]) -> int:
    # Ctrl-C reaches the command by itself; the loops ignore it, and this process waits for the command's end.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    words = [sys.executable, "-c", LOOP, str(os.getpid()), str(AT_MOST_S)]
    loops = [subprocess.Popen(words) for _ in range(LOOPS_A_CORE * (os.cpu_count() or 1))]
    signal.signal(signal.SIGINT, lambda *_: None)
    try:
        process = subprocess.Popen(command)

        def end(number: int, _frame: FrameType | None) -> None:
            process.send_signal(number)

        signal.signal(signal.SIGTERM, end)
        status = process.wait()
        return status if status >= 0 else 128 - status
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
