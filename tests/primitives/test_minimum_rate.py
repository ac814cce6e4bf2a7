"""A transfer lives while it makes progress."""

from itertools import cycle, islice

import pytest

from dws.primitives.minimum_rate import MinimumRate


@pytest.mark.parametrize(
    ("bytes_by_second", "ends_after_s"),
    [
        pytest.param([0], 60, id="silent"),
        pytest.param([1], 61, id="a byte per second"),
        pytest.param([250], 120, id="half the minimum"),
        pytest.param([10**9] + [0] * 100, 61, id="a burst buys no longer pause"),
        pytest.param([500], None, id="the minimum"),
        pytest.param([25_000] + [0] * 45, None, id="tunnels"),
    ],
)
def test_transfer_ends_only_below_the_minimum_rate(bytes_by_second, ends_after_s):
    rate, seconds = MinimumRate(), enumerate(islice(cycle(bytes_by_second), 3600), 1)
    assert next((second for second, size in seconds if not rate.update(1.0, size)), None) == ends_after_s
