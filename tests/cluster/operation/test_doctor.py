"""`dws doctor` on a real cluster: healthy, a dead server, no balancer. test_wrong_catalog has twins."""

import json
import shutil
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def doctor(running: NodeCluster, *flags: str) -> tuple[int, dict[str, Any]]:
    """Return the exit code and the report of `dws doctor`."""
    done = running.command("doctor", "--json", *flags, check=False)
    return done.exit_code, json.loads(done.stdout) if done.stdout else {}


def test_doctor_reports_a_dead_server_and_fails_without_a_balancer(
    cluster: Callable[..., NodeCluster],
) -> None:
    running = cluster(webservers=2)
    running.admin.put({"/page": b"x" * 1000})

    def is_well() -> bool:
        code, told = doctor(running)
        return (code, told["healthy"], told["problems"]) == (0, True, [])

    # A server that got no processor for a while is suspect, and rightly said to be.
    until(is_well, "all is well")

    running.kill("web-1")
    running.wait_state("web-1", "dead")
    code, told = doctor(running)
    assert code == 1
    assert ("dead", "web-1") in {(each["code"], each["where"]) for each in told["problems"]}

    running.kill("balancer")
    assert doctor(running, "--timeout", "1") == (4, {})


def test_doctor_reports_root_causes_instead_of_symptoms(cluster: Callable[..., NodeCluster]) -> None:
    running = cluster(webservers=3)
    running.admin.put({"/page": b"x" * 1000})

    def problems() -> set[tuple[str, str]]:
        return {(each["code"], each["where"]) for each in doctor(running)[1]["problems"]}

    # A server's disk is lost, and a new one comes under its name.
    running.kill("web-3")
    running.wait_state("web-3", "dead")
    shutil.rmtree(running.data("web-3"))
    running.start("web-3")
    until(lambda: problems() == {("dead-namesake", "web-3")}, "nothing is said of the new one")

    # One announces an address at which the balancer finds nobody.
    running.serve("webserver", "web-4", "--advertise", "127.0.0.9")
    until(lambda: ("not-reached", "web-4") in problems(), "it is not waited for")
    running.kill("web-4")

    # One is restored from a backup, and forgotten so that it may come as a new one.
    running.stop("web-2")
    running.copy_data("web-2", "backup")
    # Twice: two starts from one and the same directory may come in either order.
    for _ in range(2):
        running.start("web-2")
        running.wait_alive("web-2")
        running.stop("web-2")
    shutil.rmtree(running.data("web-2"))
    shutil.copytree(running.directory / "backup", running.data("web-2"))
    running.start("web-2")
    until(lambda: ("older-directory", "web-2") in problems(), "nobody looks for a second process")
    running.admin.forget("web-2")
    running.wait_alive("web-2")

    # The balancer is started on an empty directory.
    running.kill("balancer")
    running.add("balancer-again")
    running.start("balancer-again")
    until(
        lambda: problems() == {("frames-refused", "balancer")}, "nobody is told to begin with empty servers"
    )
