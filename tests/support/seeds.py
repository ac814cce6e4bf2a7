"""Seeds for `pytest.mark.parametrize`."""

import pytest


def seeds(count: int, *, release: int) -> list:
    """Return the first `count` seeds for every run, and more for a total of `release` under --release."""
    return [*range(count), *(pytest.param(seed, marks=pytest.mark.release) for seed in range(count, release))]
