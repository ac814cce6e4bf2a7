"""Nothing is lost or exposed where features meet. docs/design/simulation.md explains the method."""

from pathlib import Path

import pytest

from tests.pairs.sequence import run_sequence

RELEASE_OFFSETS = [pytest.param(offset, marks=pytest.mark.release) for offset in (1, 2)]


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("offset", [0, *RELEASE_OFFSETS])
def test_random_sequence_keeps_the_invariants(
    seed: int, offset: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    print(f"replay: DWS_TEST_SEED={seed} .venv/bin/python -m pytest --release -s '{request.node.nodeid}'")
    run_sequence(seed + offset, tmp_path)
