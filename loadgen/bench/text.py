"""A comparison for people to read: medians, ratios, and everything that speaks against them.

What lives here: words and columns. What must not: figures (figures), HTML (html).
"""

from typing import Final

from loadgen.bench.figures import MET, MISSED, TOLD, UNKNOWN, Outcome, Result, notes, spread, typical
from loadgen.reports.text import Mark, table, verdict_text

_KINDS: Final = {MET: "ok", MISSED: "bad", UNKNOWN: "warn", TOLD: "note"}


def to_text(result: Result) -> str:
    machine = result.machine
    lines = [
        f"{machine.cores} cores, {machine.processor}, {machine.system}; load average "
        f"{machine.load_before:.2f} before, {machine.load_after:.2f} after"
        + (f"; data on {machine.storage}" if machine.storage else ""),
        f"{result.rounds} rounds of {result.seconds:g} s each, one server at a time; values are medians, "
        "and spread is (largest − smallest) / median",
        "; ".join(f"{name} {version}" for name, version in result.versions.items()),
        "",
        table(result_rows(result), left=(0, 4)),
        "",
    ]
    return "\n".join([*lines, verdict_text(verdict(result))])


def verdict(result: Result) -> list[Mark]:
    """Return the outcome of each goal, and then the reasons to doubt the figures."""
    marks = [(kind_of(one), _outcome_line(one, result.believed)) for one in result.outcomes]
    if not result.believed:
        marks.append(("warn", "UNRELIABLE RESULTS, so there is no verdict."))
    return marks + [("warn", text) for text in notes(result)]


def kind_of(one: Outcome) -> str:
    return "warn" if one.mark == MISSED and one.aim else _KINDS[one.mark]


def _outcome_line(one: Outcome, believed: bool) -> str:
    said = "not measured" if one.ratio is None else f"{one.ratio:.2f}"
    if one.ratio is None and not believed:
        said = "withheld"
    if one.low is not None and one.high is not None and one.low != one.high:
        said += f" ({one.low:.2f} to {one.high:.2f} across rounds)"
    if one.wanted is None:
        wanted = ""
    else:
        verb = "optional target" if one.aim else "target"
        wanted = f" ({verb}: {one.wanted:g} or {'less' if one.at_most else 'more'})"
    flag = "  [unreliable]" if one.ratio is not None and not believed else ""
    return f"{one.title}: {said}{wanted}{flag}"


def figure_text(value: float, unit: str) -> str:
    """With as many digits as the size of the figure deserves."""
    if unit == "bytes/s":
        return f"{value / 1e6:,.0f} MB/s"
    return f"{value:,.0f} {unit}" if value >= 100 else f"{value:,.3g} {unit}"


def result_rows(result: Result) -> list[tuple[str, ...]]:
    """Return a heading, and a row for each series."""
    rows: list[tuple[str, ...]] = [("", "median", "spread", "rounds", "")]
    for one in result.series:
        if (rate := typical(one)) is None:
            rows.append((one.title, "", "", "", one.problem or "not measured"))
        else:
            figures = figure_text(rate, one.unit), f"{spread(one.rates):.0%}", f"{len(one.rates)}"
            rows.append((one.title, *figures, ""))
    return rows
