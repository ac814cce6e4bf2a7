"""The histogram: percentiles within 1 % of the exact ones, merging exact, memory constant."""

import sys
from math import ceil

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadgen.histogram import LONGEST_S, SHORTEST_S, Histogram, Plain, from_plain, merged
from tests.loadgen.builders import histogram_of

TIMES = st.lists(st.floats(SHORTEST_S, LONGEST_S), min_size=1, max_size=200)
PERCENTS = (0, 1, 50, 90, 99, 99.9, 100)


def exact(times: list[float], percent: float) -> float:
    return sorted(times)[max(1, ceil(len(times) * percent / 100)) - 1]


@given(TIMES)
def test_a_percentile_is_within_one_percent_of_the_exact_one(times: list[float]) -> None:
    histogram = histogram_of(times)
    for percent in PERCENTS:
        assert histogram.percentile(percent) == pytest.approx(exact(times, percent), rel=0.01)


@given(TIMES)
def test_the_extremes_the_count_and_the_mean_are_exact(times: list[float]) -> None:
    histogram = histogram_of(times)
    assert histogram.least_s == min(times)
    assert histogram.most_s == histogram.percentile(100) == max(times)
    assert histogram.count == len(times)
    assert histogram.mean_s() == pytest.approx(sum(times) / len(times))


@given(st.lists(TIMES, max_size=5))
def test_merged_histogram_equals_a_histogram_of_all_samples(parts: list[list[float]]) -> None:
    together = merged(map(histogram_of, parts))
    whole = histogram_of([time for part in parts for time in part])
    assert together.to_plain().buckets == whole.to_plain().buckets
    assert [together.percentile(percent) for percent in PERCENTS] == [
        whole.percentile(percent) for percent in PERCENTS
    ]


@given(TIMES)
def test_histogram_round_trips_through_json(times: list[float]) -> None:
    plain = histogram_of(times).to_plain()
    read = msgspec.json.decode(msgspec.json.encode(plain), type=Plain)
    again = from_plain(read)
    assert again.to_plain() == plain
    assert [again.percentile(percent) for percent in PERCENTS] == [
        histogram_of(times).percentile(percent) for percent in PERCENTS
    ]


def test_empty_histogram_reports_zeros() -> None:
    empty = Histogram()
    assert (empty.percentile(50), empty.mean_s(), empty.count) == (0.0, 0.0, 0)
    assert from_plain(empty.to_plain()).count == 0


@pytest.mark.parametrize("time", [0.0, -1.0, float("nan")])
def test_zero_negative_and_nan_times_are_clamped_to_the_minimum(time: float) -> None:
    assert histogram_of([time]).percentile(50) == SHORTEST_S


def test_huge_and_infinite_times_are_clamped_to_the_maximum() -> None:
    assert histogram_of([1e9, float("inf")]).percentile(50) == LONGEST_S


def test_histogram_memory_does_not_grow_with_the_sample_count() -> None:
    few, many = histogram_of([0.001]), histogram_of([0.001 + number / 1000 for number in range(20_000)])
    assert sys.getsizeof(many._counts) == sys.getsizeof(few._counts)
    assert len(many.to_plain().buckets) < 1000


@pytest.mark.parametrize("percent", [-1, 100.1, float("nan")])
def test_a_percentile_outside_0_to_100_is_refused(percent: float) -> None:
    with pytest.raises(ValueError, match="outside"):
        Histogram().percentile(percent)


@pytest.mark.parametrize(
    ("plain", "text"),
    [
        (Plain(1, 1.0, 1.0, 1.0, [(5, 1)], ratio=1.05), "ratio 1.05"),
        (Plain(1, 1.0, 1.0, 1.0, [(100_000, 1)]), "index 100000"),
        (Plain(1, 1.0, 1.0, 1.0, [(-1, 1)]), "index -1"),
        (Plain(2, 1.0, 1.0, 1.0, [(5, 1)]), "2 samples but contains 1"),
        (Plain(0, 1.0, 1.0, 1.0, [(5, -1)]), "count -1"),
    ],
)
def test_incompatible_or_corrupt_histogram_is_refused(plain: Plain, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        from_plain(plain)
