"""The distance between sites: a switch that holds every Ethernet frame back for the same time.

What lives here: its ports, which are tap devices, and the process that forwards between them. What must not:
what is plugged in (lan.py).

Unlike relay.py it carries frames, so TCP's handshakes and slow start feel the distance too, and it needs to
know no port. Frames keep their order. The process ends with its standard input, so also when its
parent has ended in whatever way.
"""

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Final

from loadgen.drill.links import NotPossible
from loadgen.drill.namespaces import ip

# Of linux/if_tun.h. With offloading a frame has up to 64 KiB, so Python has few enough to forward.
_TUNSETIFF: Final = 0x400454CA
_TUNSETOFFLOAD: Final = 0x400454D0
_TAP_WITH_VNET_HEADER: Final = 0x0002 | 0x1000 | 0x4000
_CHECKSUM_AND_TSO4: Final = 0x01 | 0x02
#: Of a frame, behind that header.
_DESTINATION: Final = slice(10, 16)
_SOURCE: Final = slice(16, 22)
_FRAME_MAX_BYTES: Final = 1 << 17
#: More than these are dropped, as by a router.
_HELD_MAX_FRAMES: Final = 4096
#: It has to be on time when all cores are busy; as root it may.
_NICE: Final = -10


class Wan:
    """Makes devices of these names where this thread is, any two `round_trip_s` apart. Raises NotPossible."""

    def __init__(self, devices: Iterable[str], round_trip_s: float) -> None:
        with ExitStack() as stack:
            taps = [_tap(name, stack) for name in devices]
            # In a session of its own: Ctrl-C reaches us alone, and we end it.
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(round_trip_s / 2), *map(str, taps)],
                stdin=subprocess.PIPE, pass_fds=taps, start_new_session=True,
            )  # fmt: skip

    def close(self) -> None:
        """The devices go with it."""
        self._process.kill()
        self._process.communicate()


def _tap(name: str, stack: ExitStack) -> int:
    try:
        tap = os.open("/dev/net/tun", os.O_RDWR)
        stack.callback(os.close, tap)
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITH_VNET_HEADER))
        fcntl.ioctl(tap, _TUNSETOFFLOAD, _CHECKSUM_AND_TSO4)
    except OSError as error:
        raise NotPossible(
            f"emulating latency between hosts requires /dev/net/tun: {error.strerror}"
        ) from error
    ip("link", "set", name, "up")
    return tap


def _forward(taps: list[int], delay_s: float, lifeline: int) -> None:
    held: deque[tuple[float, int, bytes]] = deque()
    seen_at: dict[bytes, int] = {}
    while True:
        wait_s = max(0.0, held[0][0] - time.monotonic()) if held else None
        readable, _, _ = select.select([lifeline, *taps], [], [], wait_s)
        if lifeline in readable:
            return
        for tap in readable:
            frame = os.read(tap, _FRAME_MAX_BYTES)
            seen_at[frame[_SOURCE]] = tap
            if len(held) < _HELD_MAX_FRAMES:
                held.append((time.monotonic() + delay_s, tap, frame))
        while held and held[0][0] <= time.monotonic():
            _, came_by, frame = held.popleft()
            for tap in taps:
                if tap != came_by and seen_at.get(frame[_DESTINATION], tap) == tap:
                    os.write(tap, frame)


if __name__ == "__main__":
    with suppress(PermissionError):
        os.nice(_NICE)
    _forward([int(each) for each in sys.argv[2:]], float(sys.argv[1]), sys.stdin.fileno())
