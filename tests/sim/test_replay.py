"""A seed plays the same each time: event by event, byte by byte, in any process, whoever looks on."""

import json
import os
import subprocess
import sys
from functools import cache
from typing import Any

import pytest

from dws.sim.environment.observer import SimObserver
from dws.sim.environment.options import drawn
from dws.sim.fuzz import run
from dws.sim.narrator import narrate

SEEDS = range(502, 504)
#: Short runs; the first has all kinds of nodes.
SAID: dict[int, dict[str, Any]] = {502: {"seconds": 2.0, "balancers": 3, "apps": 2}, 503: {"seconds": 3.0}}


@cache
def digest(seed: int) -> str:
    """Of the seed's plain run."""
    return run(seed, drawn(seed, **SAID[seed])).digest


def told(seed: int) -> tuple[list[str], Any]:
    lines: list[str] = []
    return lines, run(seed, drawn(seed, **SAID[seed]), prepare=lambda world: narrate(world, lines.append))


@pytest.mark.parametrize("seed", [502, pytest.param(503, marks=pytest.mark.release)])
def test_seed_replays_identically_with_any_observer(seed: int) -> None:
    first, second = told(seed), told(seed)
    assert first == second and len(first[0]) > 100
    assert len(first[1].digest) == 32
    unjudged = run(seed, drawn(seed, **SAID[seed]), observer=SimObserver())
    assert unjudged.digest == digest(seed) == first[1].digest


def test_run_digest_does_not_depend_on_the_python_hash_seed() -> None:
    """Where the order of a set of names decided anything, digests would differ."""
    script = (
        "import json\nfrom dws.sim.fuzz import run\nfrom dws.sim.environment.options import drawn\n"
        f"print(json.dumps([run(seed, drawn(seed, **said)).digest for seed, said in {SAID}.items()]))"
    )
    salt = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    environment = os.environ | {"PYTHONHASHSEED": salt}
    done = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True
    )
    assert json.loads(done.stdout) == [digest(seed) for seed in SEEDS]


def test_different_seeds_or_options_give_different_digests() -> None:
    digests = {digest(seed) for seed in SEEDS}
    digests.add(run(SEEDS[0], drawn(SEEDS[0], **SAID[SEEDS[0]], servers=2)).digest)
    assert len(digests) == len(SEEDS) + 1


def test_trace_includes_nodes_messages_and_faults() -> None:
    lines, found = told(503)
    text = "\n".join(lines)
    for part in (
        "→ balancer: [",
        "request hello",
        "reply welcome",
        "beat ",
        "work and faults begin",
        "converged after",
    ):
        assert part in text, part
    assert found.faults == 0 or " fault " in text
    assert all(len(line) < 300 for line in lines)
