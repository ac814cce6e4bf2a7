"""The counts behind `rate_limit` and the limit on guessed passwords."""

from random import Random

import pytest

from dws.access.visitors import Rate, RateLimiter, parse_rate

TWO = parse_rate("2/min")


@pytest.mark.parametrize(
    ("text", "rate"),
    [("10/min", (6, 60)), ("5/s", (0.2, 1)), ("100 / 15 Minutes", (9, 900)), ("1/h", (3600,) * 2)],
)
def test_rate_is_parsed(text, rate):
    assert parse_rate(text) == Rate(*rate)


@pytest.mark.parametrize(
    "text", ["10", "0/s", "-1/s", "1/0s", "1.5/s", "10/ms", "10/MS ", "10/week", "10r/s"]
)
def test_invalid_rate_is_refused_with_examples(text):
    with pytest.raises(ValueError, match="10/min"):
        parse_rate(text)


def test_limit_allows_a_burst_and_then_its_rate_and_refusals_do_not_count():
    limiter = RateLimiter()
    times, waits = [0, 0, 0, 20, 30, 30, 500, 500, 500], [0, 0, 30, 10, 0, 30, 0, 0, 30]
    assert [limiter.take("a", 1, TWO, now) for now in times] == waits
    assert limiter.take("a", 2, TWO, 500) == limiter.take("b", 1, TWO, 500) == 0


@pytest.mark.parametrize("count", [1, 3, 7, 1000])
def test_burst_has_exactly_the_allowed_size(count):
    limiter, rate = RateLimiter(), parse_rate(f"{count}/s")
    assert [limiter.take("a", 1, rate, 9e6 + 0.1) for _ in range(count + 5)].count(0) == count


def test_flood_of_addresses_neither_fills_memory_nor_lets_anyone_exceed_the_limit(seed):
    limiter, random, allowed = RateLimiter(counts_max=20), Random(seed), {}
    for step in range(6_000):
        now, visitor = step / 10, random.choice([random.randrange(5), random.randrange(10**6)])
        if not limiter.take("a", visitor, TWO, now):
            allowed.setdefault(visitor, []).append(now)
        assert len(limiter._own) <= 20 and len(limiter._shared) <= 251
    for times in allowed.values():
        assert all(
            times[b] - times[a] >= 30 * (b - a - 1) - 0.01 for b in range(len(times)) for a in range(b)
        )
    assert len(allowed) > 1_000, "new visitors are still served"
