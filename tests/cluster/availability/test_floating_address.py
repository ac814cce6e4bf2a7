"""The keepalived recipe of high-availability.md, on two hosts in network namespaces."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from loadgen.drill.lan import Lan, address
from loadgen.drill.namespaces import ip
from tests.support.launcher.hosts import Host
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("keepalived"), reason="keepalived is not installed"),
]

GUIDE = Path(__file__).parents[3] / "docs/operations/high-availability.md"
FLOATING = "192.0.2.100"


@contextmanager
def keepalived(directory: Path) -> Iterator[Path]:
    """Run keepalived with the guide's configuration, and yield its log file."""
    [recipe] = re.findall(r"```text\n(global_defs.*?)```", GUIDE.read_text(), re.DOTALL)
    directory.mkdir()
    (directory / "conf").write_text(recipe.replace("eth0", "host0"))
    command = ["keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp"]
    command += [f"--use-file={directory}/conf", f"--pid={directory}/pid", f"--vrrp_pid={directory}/vrrp"]
    with (directory / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield directory / "log"
        finally:
            process.terminate()
            print((directory / "log").read_text())


def has_address(lan: Lan, number: int) -> bool:
    with lan.on(number):
        return FLOATING in subprocess.check_output(["ip", "-brief", "address"], text=True)


def visit() -> str:
    """Return how the floating address serves the site: "current", "last known", or "" if it does not."""
    with closing(HTTPConnection(FLOATING, timeout=3)) as connection:
        try:
            connection.request("GET", "/", headers={"Host": "www.test"})
            response = connection.getresponse()
            if response.read() != b"home":
                return ""
        except (OSError, HTTPException):
            return ""
    return "last known" if response.getheader("dws-last-known") else "current"


def test_address_prefers_a_ready_host_and_stays_on_a_live_one(lan: Lan, tmp_path: Path) -> None:
    first, second = hosts = [Host(tmp_path / f"host-{number}", address(number)) for number in (1, 2)]
    with ExitStack() as stack:
        for number, host in enumerate(hosts, 1):
            lan.plug_in(number)
            stack.callback(host.close)
            with lan.on(number):
                joining = ["--join", first.invite()] if host is second else []
                host.start("--http-bind", "0.0.0.0", "--http-port", 80, *joining)
        with first.client() as client:
            client.put({"/www/index.html": b"home"})
            until(lambda: len(client.stat(["/www/index.html"])[0].holders) == 2, "a second copy")
        first.command("domain", "add", "www.test", "--to", "/www", "--yes")

        with lan.on(2):
            log = stack.enter_context(keepalived(tmp_path / "keepalived-2"))
        until(lambda: visit() == "current", "the second host takes the address")
        with lan.on(1):
            stack.enter_context(keepalived(tmp_path / "keepalived-1"))

        with lan.on(2):
            ip("route", "add", "blackhole", first.address)  # VRRP's multicast still passes
        until(lambda: "VRRP_Script(dws_ready) failed" in log.read_text(), "the second host is not ready")
        until(lambda: has_address(lan, 1) and not has_address(lan, 2), "the ready host takes the address")
        until(lambda: visit() == "current", "visitors reach the ready host")

        lan.unplug(1)
        first.kill()
        until(lambda: visit() == "last known", "the address returns to the host that is not ready")

        second.kill()
        until(lambda: not has_address(lan, 2), "a host without a gateway gives the address up")
