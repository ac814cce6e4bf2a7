"""The forecast of free space follows lasting growth, ignores single uploads, and survives restarts."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from dws.nodes.webserver import SpaceSamples
from dws.webserver.space_trend import Sample, growth_bytes_s, with_sample
from tests.support.waiting import join_threads


def hourly_rates(used: Callable[[int], int]) -> list[int]:
    samples, rates = [], []
    for hour in range(150):
        samples = with_sample(samples, Sample(3600 * hour, 2000 - used(hour)))
        rates.append(round(3600 * growth_bytes_s(samples)))
    assert len(samples) == 73
    return rates


@pytest.mark.parametrize(
    ("used", "rate"),
    [
        pytest.param(lambda hour: 10 * hour, 10, id="steady"),
        pytest.param(lambda hour: 240 * (hour // 24), 10, id="nightly upload"),
        pytest.param(lambda hour: 1500 * (hour > 80), 0, id="one upload"),
        pytest.param(lambda hour: hour + 750 * (hour > 80) + 750 * (hour > 81), 1, id="one long upload"),
        pytest.param(lambda hour: 500 * (hour % 24 > 12), 0, id="temporary files"),
    ],
)
def test_only_lasting_growth_counts(used: Callable[[int], int], rate: int) -> None:
    assert max(hourly_rates(used)) == rate


def test_samples_survive_restarts_a_damaged_file_and_a_clock_that_is_set_back(tmp_path: Path) -> None:
    def restart_at(hour: int) -> float:
        rate = SpaceSamples(tmp_path, lambda: 3600 * (20 - hour)).poll(3600 * hour)
        join_threads("dws-samples")
        return rate

    (tmp_path / "free-space.json").write_text("[[1")
    assert [restart_at(hour) for hour in (1000, *range(7), 6)] == [0] * 7 + [1, 1]


def test_sample_does_not_wait_for_its_write(tmp_path: Path) -> None:
    samples = SpaceSamples(tmp_path, lambda: 7)
    os.mkfifo(file := tmp_path / "free-space.json")
    samples.poll(3600)
    assert b"7" in file.read_bytes()
    join_threads("dws-samples")
