"""A network that reaches this one only by an emulated line: `python -m loadgen.drill.far --help`.

What lives here: a network namespace with loopback, where ports of this one are found at the same address and
port, at the other end of the line; and the other way round. What must not: the line (line_process.py), and
what runs there.

So programs there need no settings for it: `tcp://127.0.0.1:5555` is the balancer there, too. It takes root.
"""

import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import click
import psutil

from loadgen.drill import namespaces
from loadgen.drill.line import BACK, FORWARD, QUEUE_S
from loadgen.drill.line_process import LineProcess
from loadgen.sizes import Seconds, parse_size

_HOST: Final = "127.0.0.1"
_ANY: Final = ("127.0.0.1", "0.0.0.0", "::")
#: Ports that programs there are given, so that they are free here as well.
_PORTS_THERE: Final = "20000 29999"
_SEND_BUFFERS: Final = Path("/proc/sys/net/ipv4/tcp_wmem")
_SEND_LEAST_BYTES: Final = 1 << 16
_SEND_MOST_BYTES: Final = 1 << 22


class Far:
    """line: FORWARD leads from there to here. Raises NotPossible."""

    def __init__(self, bytes_s: float, round_trip_s: float) -> None:
        self._namespace = namespaces.new()
        try:
            self.line = LineProcess(bytes_s, round_trip_s)
            with self.on():
                Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(_PORTS_THERE)
                send_as_over(bytes_s, round_trip_s)
        except BaseException:
            os.close(self._namespace)
            raise

    @contextmanager
    def on(self) -> Iterator[None]:
        """What is started within runs there."""
        with namespaces.within(self._namespace):
            yield

    def show_here(self, ports: Iterable[int]) -> None:
        """What listens there at these ports is found here."""
        for port in ports:
            self.line.listen((_HOST, port), (_HOST, port), near=BACK, outside=self._namespace)

    def show_there(self, ports: Iterable[int]) -> None:
        """What listens here at these ports is found there."""
        for port in ports:
            self.line.listen((_HOST, port), (_HOST, port), near=FORWARD, inside=self._namespace)

    def close(self) -> None:
        """What runs there is its starter's to end."""
        if self._namespace >= 0:
            self.line.close()
            os.close(self._namespace)
            self._namespace = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def send_as_over(bytes_s: float, round_trip_s: float) -> None:
    """Have the programs of this thread's namespace buffer no more than TCP would for such a line: over
    loopback it would take in megabytes."""
    on_the_way = 2 * bytes_s * (round_trip_s + QUEUE_S)
    most = int(max(_SEND_LEAST_BYTES, min(_SEND_MOST_BYTES, on_the_way)))
    _SEND_BUFFERS.write_text(f"4096 16384 {most}")


def listening_ports() -> list[int]:
    """Of everything that listens here."""
    found = psutil.net_connections("tcp")
    return sorted(
        {each.laddr.port for each in found if each.status == psutil.CONN_LISTEN and each.laddr.ip in _ANY}
    )


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.option(
    "--rate",
    default="0",
    help="Bandwidth in each direction, in bytes per second, such as 64KB. 0 means unlimited.",
)
@click.option("--round-trip", type=Seconds(), default=0.0, help="Round-trip time, such as 300ms.")
@click.argument("command", nargs=-1, required=True)
def main(rate: str, round_trip: float, command: tuple[str, ...]) -> None:
    """Run a command that reaches this machine's loopback services through an emulated slow network link.

    Only ports that are already listening are reachable. When the command exits, the number of bytes
    transferred is printed to standard error.
    """
    with Far(parse_size(rate), round_trip) as far:
        far.show_there(listening_ports())
        with far.on():
            running = subprocess.Popen(command)
        code = running.wait()
        passed = far.line.passed_bytes()
        click.echo(
            f"the command sent {passed[FORWARD]:,} bytes and received {passed[BACK]:,} bytes", err=True
        )
    sys.exit(code)


if __name__ == "__main__":
    main()
