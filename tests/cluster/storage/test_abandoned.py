"""`dws put` is killed after its Commit, with one of two copies stored: what others do with the page stays."""

import random
import subprocess
from collections.abc import Callable
from contextlib import ExitStack

import pytest

import dws
from dws.protocol.limits import MIB
from tests.cluster.storage.half_stored import HalfStored
from tests.support.launcher.launch import NodeCluster

SIZE = 40 * MIB


def put(client: dws.Client) -> None:
    # One copy is enough, since one of the two disks does not answer.
    client.put({"/page": b"new"}, copies=1)


def remove(client: dws.Client) -> None:
    assert client.remove(["/page"]).removed == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "left"),
    [(put, b"new"), pytest.param(remove, None, marks=pytest.mark.release)],
    ids=["put", "rm"],
)
def test_upload_of_a_killed_client_does_not_override_a_later_put_or_rm(
    cluster: Callable[..., NodeCluster],
    change: Callable[[dws.Client], None],
    left: bytes | None,
) -> None:
    running = cluster(2)
    old = random.Random(1).randbytes(SIZE)
    with running.client() as client:
        client.put({"/page": b"first"})
        half = HalfStored(running)
        putting = running.spawn("put", "-", "--to", "/page", stdin=subprocess.PIPE, text=False)
        with putting, ExitStack() as stack:
            stack.callback(putting.kill)
            putting.stdin.write(old[: SIZE // 2])
            stack.enter_context(half)
            putting.stdin.write(old[SIZE // 2 :])
            putting.stdin.close()
            half.reach()
            putting.kill()
            putting.wait()
            # From now on uploads go to the other one.
            running.wait_state(half.backup, "suspect")
            running.wait_state(half.primary, "alive")
            change(client)
            half.go_on()
        assert (client.get("/page") if client.stat(["/page"])[0] else None) == left
