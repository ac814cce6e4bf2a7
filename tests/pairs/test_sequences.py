"""Nothing is lost or exposed where features meet. docs/design/simulation.md explains the method."""

from pathlib import Path

import pytest

from tests.pairs.sequence import run_sequence

SEQUENCES = 3
STEPS = 80


@pytest.mark.slow
@pytest.mark.parametrize("offset", range(SEQUENCES))
def test_random_sequence_keeps_the_invariants(
    seed: int, offset: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    print(f"replay: DWS_TEST_SEED={seed} .venv/bin/python -m pytest -s '{request.node.nodeid}'")
    run_sequence(seed + offset, STEPS, tmp_path)
