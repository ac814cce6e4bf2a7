"""An operator's ordinary troubles. Each one begins, yields while it lasts, and then ends."""

import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from random import Random
from typing import NamedTuple

import pytest

from dws.errors import Full
from dws.protocol.limits import MIB
from loadgen.drill.watch import leader_of
from tests.cluster.troubles.stage import DISK_BYTES, Stage, name_of
from tests.support.launcher.commands import finish, run_dws


class Trouble(NamedTuple):
    play: Callable[[Stage], AbstractContextManager[None]]
    sizes: tuple[int, ...]
    needs_names: bool


TROUBLES: dict[str, Trouble] = {}


def trouble(*sizes: int, needs_names: bool = False) -> Callable:
    """Register a trouble for clusters with these numbers of hosts."""

    def register(function: Callable[[Stage], Iterator[None]]) -> None:
        TROUBLES[function.__name__] = Trouble(contextmanager(function), sizes, needs_names)

    return register


def draw(size: int, uses_names: bool, rng: Random) -> list[str]:
    """Return all troubles that such a cluster can have, in a random order."""
    names = [name for name, it in TROUBLES.items() if size in it.sizes and (uses_names or not it.needs_names)]
    return rng.sample(names, len(names))


@contextmanager
def _repeating(action: Callable[[], object], pause_s: float) -> Iterator[None]:
    def repeat() -> None:
        while not ended.wait(pause_s):
            action()

    ended = threading.Event()
    action()
    with ThreadPoolExecutor(1) as pool:
        repeated = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
            repeated.result()


@contextmanager
def _etcd_suspended(stage: Stage) -> Iterator[None]:
    members = [host.nodes()["etcd"] for host in stage.members]
    processes = [each for member in members for each in (member, *member.children())]
    for process in processes:
        process.suspend()
    yield
    for process in processes:
        if process.is_running():  # an agent replaces a member that hangs
            process.resume()


@trouble(1, 2, 3)
def first_host_reboots(stage: Stage) -> Iterator[None]:
    stage.switch_off(stage.members[0])
    yield
    stage.switch_on(stage.members[0])


@trouble(1, 2, 3)
def balancers_killed(stage: Stage) -> Iterator[None]:
    for host in stage.members if stage.size == 3 else stage.members[:1]:
        host.nodes()["balancer"].kill()
    yield


@trouble(3)
def etcd_frozen(stage: Stage) -> Iterator[None]:
    with _etcd_suspended(stage):
        yield


@trouble(3)
def etcd_slow(stage: Stage) -> Iterator[None]:
    stall_s = stage.rng.uniform(0.8, 2.5)

    def stall() -> None:
        with _etcd_suspended(stage):
            time.sleep(stall_s)

    with _repeating(stall, 0.2):
        yield


@trouble(3)
def majority_lost(stage: Stage) -> Iterator[None]:
    lost = stage.rng.sample(stage.members, 2)
    stage.switch_off(*lost)
    yield
    stage.switch_on(*lost)


@trouble(2)
def first_host_lost(stage: Stage) -> Iterator[None]:
    first, second = stage.members
    stage.switch_off(first)
    yield
    stage.switch_off(second)
    run_dws("host", "recover", "--data", second.directory.path, "--yes")
    stage.members.remove(first)
    stage.findings.awaits_confirmation = True
    stage.switch_on(second)
    second.wait_for_log("\nup: ")
    second.command("bucket", "confirm", "/")
    stage.findings.awaits_confirmation = False
    second.command("host", "remove", name_of(first), "--timeout", "2m")
    stage.add_host()


@trouble(2, 3, needs_names=True)
def name_silent(stage: Stage) -> Iterator[None]:
    host = stage.rng.choice(stage.members if stage.size == 3 else stage.members[1:])
    stage.switch_off(host)
    stage.publish_addresses(without=[host])
    yield
    # The last known state would hide a stalled cluster from the visitors.
    assert stage.admin.get("/vault/list.txt")
    stage.publish_addresses()
    stage.switch_on(host)


@trouble(3, needs_names=True)
def name_server_lost_with_the_leader(stage: Stage) -> Iterator[None]:
    leader = leader_of(stage.admin.status())
    [host] = [each for each in stage.members if name_of(each) == leader]
    stage.publish_addresses(without=stage.members)
    stage.switch_off(host)
    yield
    stage.admin.put({"/vault/without-dns": b"stored"})
    stage.publish_addresses()
    stage.switch_on(host)


@trouble(1, 2, 3)
def disk_filled(stage: Stage) -> Iterator[None]:
    bucket, host = stage.bucket(), stage.rng.choice(stage.members)
    stage.admin.put({f"/{bucket}/{number}": b"old" for number in range(500)})
    with _repeating(host.disk.fill, 0.2):
        yield
        stage.command("rm", "--recursive", f"/{bucket}", "--yes")
        stage.switch_off(host)
        stage.switch_on(host)
    host.disk.empty()


@trouble(1, 2, 3)
def history_fills_bucket(stage: Stage) -> Iterator[None]:
    stage.command("bucket", "create", "logs")
    with pytest.raises(Full, match="history"):
        for number in range(2 * DISK_BYTES // (8 * MIB)):
            stage.admin.put({"/logs/chunk": bytes([number]) * 8 * MIB})
    yield
    stage.admin.put({"/vault/upload": bytes(8 * MIB)})
    stage.command("history", "/logs/", "--purge", "--yes")


@trouble(1, 2, 3)
def new_address(stage: Stage) -> Iterator[None]:
    host = stage.rng.choice(stage.members if stage.size == 3 else stage.members[:1])
    stage.switch_off(host)
    stage.renumber(host)
    stage.switch_on(host)
    yield


@trouble(2, 3)
def all_renumbered(stage: Stage) -> Iterator[None]:
    stage.switch_off(*stage.members)
    stage.renumber(*stage.members)
    stage.switch_on(*stage.members)
    yield
    if not stage.uses_names:
        data = stage.rng.choice(stage.members).directory.path
        run_dws("host", "renumber", "--data", data, *(host.address for host in stage.members))


@trouble(1, 2, 3)
def setting_changed(stage: Stage) -> Iterator[None]:
    settings = f"repair_after_s={stage.rng.randint(100, 999)}", "hostname=dws.test", "period_s=20"
    command = stage.rng.choice(stage.members).spawn("config", "set", *settings)
    yield
    finish(command)


@trouble(2, 3)
def host_rolled_back(stage: Stage) -> Iterator[None]:
    """The host of the only balancer is left out, because its snapshot cannot know of later writes."""
    host = stage.rng.choice(stage.members if stage.size == 3 else stage.members[1:])
    data, snapshot = host.directory.path, stage.directory / "snapshot"
    stage.switch_off(host)
    subprocess.run(["cp", "-a", data, snapshot], check=True)
    stage.switch_on(host)
    stage.wait_until_whole()
    stage.admin.put({"/vault/later": b"after the snapshot"})
    stage.switch_off(host)
    subprocess.run(["find", data, "-mindepth", "1", "-delete"], check=True)
    subprocess.run(["cp", "-aT", snapshot, data], check=True)
    shutil.rmtree(snapshot)
    stage.switch_on(host)
    yield
