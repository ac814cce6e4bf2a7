"""The table, the checks and the charts that present the experiment with a slowed web server."""

from typing import Final

from loadgen.reports.html_charts import Band, Line, Point, line_chart, style
from loadgen.reports.html_page import figure
from loadgen.reports.report import Check
from loadgen.reports.text import table
from loadgen.slowdown import INTERVAL_S, Slowdown

#: The slowed server should get less than this share of the reads, from this long after it was slowed.
_AVOIDED_SHARE: Final = 0.1
_AVOIDED_AFTER_S: Final = 3.0
#: It should get this part of its earlier share again, from this long after its recovery.
_RESTORED_PART: Final = 0.75
_RESTORED_AFTER_S: Final = 5.0


def _shares(result: Slowdown, kind: str) -> list[float | None]:
    """Return the slowed server's shares before the slowdown, during it and after it."""
    schedule = result.schedule
    periods = (
        (0.0, schedule.slowed_s),
        (schedule.slowed_s + _AVOIDED_AFTER_S, schedule.recovered_s),
        (schedule.recovered_s + _RESTORED_AFTER_S, schedule.end_s),
    )
    return [result.share(kind, result.slowed, *period) for period in periods]


def _percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.1%}"


def slowdown_table(result: Slowdown) -> str:
    """Return the slowed server's share of each kind of reader, as a table for the terminal."""
    heading = (
        f"share of {result.slowed}", "before", f"{_AVOIDED_AFTER_S:g} s after it was slowed",
        f"{_RESTORED_AFTER_S:g} s after it recovered",
    )  # fmt: skip
    return table([heading, *((kind, *map(_percent, _shares(result, kind))) for kind in result.reads)])


def slowdown_checks(result: Slowdown) -> list[Check]:
    """Return whether all reads succeeded, and whether they avoided the slowed server and came back to it."""
    first = f", the first with: {result.failures[0]}" if result.failures else ""
    checks = [Check(f"{len(result.failures):,} reads failed around the slowdown{first}", not result.failures)]
    for kind in result.reads:
        before, during, after = _shares(result, kind)
        is_avoided = during is not None and during < _AVOIDED_SHARE
        is_restored = before is not None and after is not None and after >= _RESTORED_PART * before
        text = f"{kind} left the slowed server and came back: {_percent(before)}, {_percent(during)}"
        text += f" and {_percent(after)}"
        if not is_avoided:
            text += f"; the target is under {_AVOIDED_SHARE:.0%} of the reads while it is slow"
        if not is_restored:
            share = "" if before is None else f" ({_percent(_RESTORED_PART * before)})"
            text += f"; the target afterwards is at least {_RESTORED_PART:g} times its earlier share{share}"
        checks.append(Check(text, is_avoided and is_restored, must=False))
    return checks


def slowdown_charts(result: Slowdown) -> str:
    """Return an HTML figure for each kind of reader, with each server's share of the reads over time."""
    schedule = result.schedule
    times = [number * INTERVAL_S for number in range(round(schedule.end_s / INTERVAL_S))]
    slow = Band(schedule.slowed_s, schedule.recovered_s, f"{result.slowed} is slowed", "out")
    caption = (
        f"Each server's share of the reads, in intervals of {INTERVAL_S:g} s. In the shaded period,"
        f" {result.slowed} runs only a tenth of the time."
    )

    def points(kind: str, server: str) -> list[Point]:
        return [(at + INTERVAL_S / 2, result.share(kind, server, at, at + INTERVAL_S)) for at in times]

    figures = []
    for kind in result.reads:
        lines = [
            Line(server, points(kind, server), style(number), filled=server == result.slowed)
            for number, server in enumerate(result.servers)
        ]
        title = f"A server slows down: {kind}"
        figures.append(figure(title, caption, line_chart(title, lines, [slow], y_format="{:.0%}".format)))
    return "".join(figures)
