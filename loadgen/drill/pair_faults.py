"""Two hosts that cannot talk while all others can, as by a firewall's mistake.

What lives here: the fault, and what is judged while it lasts. What must not: how a pair is cut (lan.py).

Each of the two thinks that the other is gone, and everybody else sees both. So pages must be put and copied
by ways that do not lead between them, and the operator must be told which two it is.
"""

import json
import math
import subprocess
import sys
from contextlib import suppress
from typing import Any, Final

from dws.errors import DwsError
from dws.sim.consistency.operations import HistoryOp
from loadgen.connecting import connect
from loadgen.drill.bodies import body
from loadgen.drill.fault import Fault
from loadgen.drill.hosts_cluster import HostsCluster
from loadgen.drill.report import time_text
from loadgen.drill.stage import WITHIN_S, Stage
from loadgen.drill.watch import NotObserved
from loadgen.drill.workload import WRITE
from patterns.zeromq import interrupts

#: For so long pages are put one after the other, of both kinds: those that go to both servers at once, and
#: those that one copies from the other. The time counts from when the balancer reports the pair.
_PUTS_S: Final = 20.0
_SIZES: Final = (2_000, 300_000)
_PUT_WITHIN_S: Final = 30.0
#: A put that took longer than this has found the pair; those after it may take so long.
_FOUND_S: Final = 1.0
_PUT_MOST_S: Final = 3.0
_DOCTOR_WITHIN_S: Final = 60.0

#: (began, ended)
Put = tuple[float, float]


class PairCut(Fault):
    title = "partial partition: two of four hosts cannot reach each other, but all other pairs can"
    cluster = HostsCluster
    _cluster: HostsCluster
    balancers_least = 4
    settled = True
    #: So many processes on one machine leave little for a load.
    rest_s = 0.05

    def play(self, stage: Stage) -> None:
        cluster = self._cluster
        leader = stage.leader()
        others = [number for number in cluster.hosts if leader not in cluster.hosts[number]]
        one, other, third = stage.rng.sample(others, 3)
        stage.strike(f"hosts {one} and {other} cannot reach each other")
        cluster.lan.cut(one, other)
        try:
            if cluster.reaches(one, other) or not cluster.reaches(one, third):
                raise NotObserved(f"could not set up a partition between only hosts {one} and {other}")
            began = stage.workload.now()
            puts = self._put(stage)
            until = stage.workload.now()
            self._ask_doctors(stage, f"web-{one}", f"web-{other}")
            self._judge(stage, puts + puts_of(stage.workload.history, began, until))
            # Its pages must be copied by ways that are left.
            victim = f"web-{third}"
            stage.strike(f"{victim} is killed")
            cluster.kill(victim)
            stage.await_dead(victim)
            stage.await_repaired()
            stage.bring_back(victim)
        finally:
            cluster.lan.heal(one, other)

    def _put(self, stage: Stage) -> list[Put]:
        """Beside the load, which puts pages too."""
        load = stage.workload
        until = load.now() + WITHIN_S
        puts: list[Put] = []
        with connect(stage.cluster.endpoint) as client:
            while (now := load.now()) < until:
                interrupts.check()
                name = f"/drill/pair/{stage.round.number}/{len(puts)}"
                try:
                    client.put({name: body(name, 0, _SIZES[len(puts) % 2])}, timeout_s=_PUT_WITHIN_S)
                except DwsError as error:
                    stage.round.problems.append(f"a put failed after {load.now() - now:.1f} s: {error}")
                puts.append((now, load.now()))
                if stage.status().pairs:
                    until = min(until, load.now() + _PUTS_S)
        return puts

    def _judge(self, stage: Stage, puts: list[Put]) -> None:
        first_s, later_s, problem = judge_puts(puts)
        stage.round.notes.append(
            f"{len(puts):,} puts; the first to hit the partition took {time_text(first_s)}, the slowest "
            f"after it {time_text(later_s)}"
        )
        stage.round.problems += [problem] if problem else []
        if failed := stage.workload.tally.failed[WRITE]:
            stage.round.problems.append(f"{failed:,} writes failed")

    def _ask_doctors(self, stage: Stage, *names: str) -> None:
        """On each host, all at once."""
        command = [sys.executable, "-m", "dws", "doctor", "--json", "--balancer", stage.cluster.endpoint]
        asked: dict[int, subprocess.Popen[bytes]] = {}
        try:
            for number in self._cluster.hosts:
                with self._cluster.lan.on(number):
                    asked[number] = subprocess.Popen(
                        command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
                    )
            for number, doctor in asked.items():
                told = b""
                with suppress(subprocess.TimeoutExpired):
                    told, _ = doctor.communicate(timeout=_DOCTOR_WITHIN_S)
                if not is_named(told, names):
                    stage.round.problems.append(
                        f"`dws doctor` on host {number} does not report {' and '.join(names)}"
                    )
        finally:
            for doctor in asked.values():
                doctor.kill()
                doctor.communicate()


def puts_of(history: list[HistoryOp], begin_s: float, end_s: float) -> list[Put]:
    """Those that began in this time. A client that does not know what became of one has waited for it."""
    return [
        (each.invoked_s, math.inf if each.returned_s is None else each.returned_s)
        for each in history
        if each.kind == "put" and begin_s <= each.invoked_s < end_s
    ]


def judge_puts(puts: list[Put]) -> tuple[float, float, str]:
    """How long the first one took that had to find the pair, 0 if none had, and the slowest of all that ended
    later: by then it is known. And what is wrong with that."""
    found = min((put for put in puts if put[1] - put[0] > _FOUND_S), key=lambda put: put[1], default=None)
    if found is None:
        return 0.0, max((ended - began for began, ended in puts), default=0.0), ""
    # Those that were under way have as long from that moment on.
    later = [ended - max(began, found[1]) for began, ended in puts if ended > found[1]]
    slow = [each for each in later if each > _PUT_MOST_S]
    text = (
        f"{len(slow)} of {len(later)} puts took more than {_PUT_MOST_S:g} s after the partition was detected"
    )
    return found[1] - found[0], max(later, default=0.0), text if slow else ""


def is_named(told: bytes, names: tuple[str, ...]) -> bool:
    """Whether one finding of `dws doctor --json` names all of them."""
    try:
        found: dict[str, Any] = json.loads(told)
    except ValueError:
        return False
    findings = [json.dumps(each) for kind in ("problems", "notices") for each in found.get(kind, [])]
    return any(all(name in each for name in names) for each in findings)
