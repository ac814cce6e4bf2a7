"""A router that drops packets silently for a while: nobody hears that a connection is broken.

Balancer and client are in one network namespace, the web servers in another; a third one routes between them,
or does not. Where no namespaces can be made the test is left out: it takes root and iproute2.
"""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.waiting import WITHIN_S, until

#: So long that the kernel, which repeats an attempt to connect after ever longer pauses, would next do so
#: twenty seconds after its end.
OUTAGE_S = 48.0
#: Far less than that, and more than a slow machine takes.
BACK_WITHIN_S = 15.0

READER = """
import sys, time, dws
with dws.connect(sys.argv[1], timeout_s=60) as client:
    while [server.state for server in client.status().servers] != ["alive"] * 2:
        time.sleep(0.1)
    client.put({"/page": b"x"})
with dws.connect(sys.argv[1], timeout_s=1) as client:
    while True:
        began = time.monotonic()
        try:
            client.get("/page")
        except dws.DwsError:
            continue
        print(began, flush=True)
        time.sleep(0.1)
"""


class Net:
    """Two networks and a router."""

    def __init__(self) -> None:
        self.here, self.router, self.there = (f"dws-{os.getpid()}-{which}" for which in "arb")
        self._made: list[str] = []

    def make(self) -> None:
        for name in (self.here, self.router, self.there):
            _ip("netns", "add", name)
            self._made.append(name)
            _ip("-n", name, "link", "set", "lo", "up")
        for number, name in ((1, self.here), (2, self.there)):
            link = ("name", f"to-{number}", "netns", self.router)
            _ip("link", "add", "out", "netns", name, "type", "veth", "peer", *link)
            _ip("-n", name, "addr", "add", f"10.91.{number}.2/24", "dev", "out")
            _ip("-n", self.router, "addr", "add", f"10.91.{number}.1/24", "dev", f"to-{number}")
            _ip("-n", name, "link", "set", "out", "up")
            _ip("-n", self.router, "link", "set", f"to-{number}", "up")
            _ip("-n", name, "route", "add", "default", "via", f"10.91.{number}.1")
        self.route(True)

    def route(self, on: bool) -> None:
        """Pass packets on, or drop them without a word."""
        order = f"echo {int(on)} > /proc/sys/net/ipv4/ip_forward"
        _ip("netns", "exec", self.router, "sh", "-c", order)

    def close(self) -> None:
        for name in self._made:
            _ip("netns", "delete", name)


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, capture_output=True, text=True)


@pytest.fixture
def net() -> Iterator[Net]:
    made = Net()
    try:
        made.make()
    except (OSError, subprocess.CalledProcessError) as error:
        made.close()
        pytest.skip(f"no network namespaces can be made here: {getattr(error, 'stderr', '') or error}")
    try:
        yield made
    finally:
        made.close()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_cluster_is_back_soon_after_an_outage(net: Net, tmp_path: Path) -> None:
    read_at: list[float] = []

    def listen(reader: "subprocess.Popen[str]") -> None:
        assert reader.stdout is not None
        read_at.extend(float(line) for line in reader.stdout)

    def run(where: str, name: str, *words: str) -> "subprocess.Popen[str]":
        command = ["ip", "netns", "exec", where, sys.executable, *words]
        with (tmp_path / f"{name}.log").open("w") as log:
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def begin(where: str, name: str, *flags: str) -> None:
        role = "balancer" if name == "balancer" else "webserver"
        run(where, name, "-m", "dws", "serve", role, *flags, "--data", str(tmp_path / name))

    balancer = "tcp://10.91.1.2:5600"
    with ExitStack() as stack:
        begin(net.here, "balancer", "--bind", "10.91.1.2")
        for name in ("web-1", "web-2"):
            begin(net.there, name, "--name", name, "--balancer", balancer, "--bind", "10.91.2.2")
        listener = threading.Thread(target=listen, args=(run(net.here, "reader", "-c", READER, balancer),))
        listener.start()
        # Last in, first out: the processes are killed, and with the reader its listener ends.
        until(lambda: len(read_at) > 5, "pages are read")
        net.route(False)
        cut_at = time.monotonic()
        time.sleep(OUTAGE_S)
        healed_at = time.monotonic()
        net.route(True)
        until(lambda: read_at[-1] > healed_at, "pages are read again", OUTAGE_S + WITHIN_S)
        assert not [at for at in read_at if cut_at + 2 < at < healed_at - 1], "the network was not cut"
        took_s = next(at for at in read_at if at > healed_at) - healed_at
        # The other web server may be back a moment later.
        logs = [tmp_path / f"{name}.log" for name in ("web-1", "web-2")]
        until(
            lambda: all("reconnected to the balancer at" in log.read_text("utf-8") for log in logs),
            "all are back",
        )
    listener.join(WITHIN_S)
    print(f"back after {took_s:.2f} s")
    assert took_s < BACK_WITHIN_S
    for log in (each.read_text("utf-8") for each in logs):
        assert log.count("disconnected from") == log.count("reconnected to the balancer") == 1, log
