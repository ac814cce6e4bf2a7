"""Two web servers whose hosts drop each other's packets, as a firewall does, while all others reach both.

Each is on a host of its own (loadgen/drill/lan.py). Where no such hosts can be made the test is left out: it
takes root and iproute2.
"""

import json
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import dws
from loadgen.drill.lan import Lan, address
from loadgen.drill.links import NotPossible
from tests.waiting import until

BALANCER = f"tcp://{address(9)}:5600"
SERVERS = (1, 2, 3, 4)
CUT = {"web-1", "web-2"}
#: Larger than what clients bring to all servers themselves: the second copy is made by the servers.
BODY = bytes(100_000)


@pytest.fixture
def lan() -> Iterator[Lan]:
    try:
        made = Lan()
    except NotPossible as error:
        pytest.skip(str(error))
    try:
        for number in (*SERVERS, 9):
            made.plug_in(number)
        yield made
    finally:
        made.close()


def ip(lan: Lan, on: int, *words: str) -> None:
    with lan.on(on):
        subprocess.run(["ip", "neighbour", *words], check=True, capture_output=True)


def drop(lan: Lan) -> None:
    """What web-1 and web-2 send each other goes to a network card that nobody has."""
    for here, there in ((1, 2), (2, 1)):
        card = ("lladdr", "02:00:00:00:ff:ff", "nud", "permanent")
        ip(lan, here, "replace", address(there), *card, "dev", "host0")


def let_pass(lan: Lan) -> None:
    for here, there in ((1, 2), (2, 1)):
        ip(lan, here, "delete", address(there), "dev", "host0")


def doctor(lan: Lan, on: int) -> list[str]:
    """Where the problems are that it sees from this host."""
    with lan.on(on):
        command = [sys.executable, "-m", "dws", "doctor", "--json", "-b", BALANCER]
        told = subprocess.run(command, capture_output=True, text=True, check=False)
    return [each["where"] for each in json.loads(told.stdout)["problems"] if each["code"] == "silent-pair"]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_partitioned_server_pair_is_reported_and_avoided_until_healed(lan: Lan, tmp_path: Path) -> None:
    def run(number: int, name: str, *flags: str) -> None:
        role = "balancer" if name == "balancer" else "webserver"
        command = [sys.executable, "-m", "dws", "serve", role, *flags, "--bind", address(number)]
        with (tmp_path / f"{name}.log").open("w") as log, lan.on(number):
            process = subprocess.Popen([*command, "--data", str(tmp_path / name)], stdout=log, stderr=log)
        stack.enter_context(process)
        stack.callback(process.kill)

    with ExitStack() as stack:
        run(9, "balancer")
        for number in SERVERS:
            run(number, f"web-{number}", "--name", f"web-{number}", "--balancer", BALANCER)
        client = stack.enter_context(dws.connect(BALANCER, timeout_s=60))

        def put(names: Iterable[str]) -> list[float]:
            """How long each took."""
            took = []
            for name in names:
                began = time.monotonic()
                client.put({name: BODY})
                took.append(time.monotonic() - began)
            return took

        until(lambda: [each.state for each in client.status().servers] == ["alive"] * 4, "all are there")
        put(f"/before/{number}" for number in range(20))
        drop(lan)
        took: list[float] = []

        def is_found() -> bool:
            """By a put that meets it; which servers a put gets depends on their load."""
            took.extend(put([f"/met/{len(took)}"]))
            return bool(client.status().pairs)

        until(is_found, "the pair is found")
        print(f"puts while the pair was cut: {sorted(took)[-3:]} s at the most")
        took = put(f"/after/{number}" for number in range(40))
        print(f"puts after it was found: {sorted(took)[-3:]} s at the most")
        for number in range(40):
            (page,) = client.stat([f"/after/{number}"])
            held_by = {holder.name for holder in page.holders} if page else set()
            assert len(held_by) == 2 and held_by != CUT
        for number in (*SERVERS, 9):
            assert doctor(lan, number) == ["web-1 and web-2"]
        let_pass(lan)
        opened_at = time.monotonic()
        until(lambda: not client.status().pairs, "the pair is used again")
        print(f"used again after {time.monotonic() - opened_at:.1f} s")
