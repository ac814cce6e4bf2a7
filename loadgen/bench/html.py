"""A comparison as one HTML file: the verdict, ratios as bars, the figures.

What lives here: the page. What must not: figures (figures), marks and styles (html_charts, html_page).
"""

from typing import Final

from loadgen.bench.figures import Result
from loadgen.bench.text import kind_of, result_rows, verdict
from loadgen.reports import html_page
from loadgen.reports.html_charts import Bar, bars
from loadgen.reports.html_page import figure, html_table, repeat, section, verdict_list

#: A bar is full at this many times what is wanted.
_FULL: Final = 2.0


def to_html(result: Result) -> str:
    title = "dws compared with other servers"
    machine = result.machine
    sub = f"{machine.cores} cores, {machine.processor}; {result.rounds} rounds of {result.seconds:g} s each."
    figures = html_table(result_rows(result), left=(0, 4), wrap=(4,))
    parts = [
        html_page.head(f"dws-loadgen bench · {result.started}", title, sub),
        verdict_list(verdict(result)),
        _chart(result),
        section("Results", figures, "Spread is (largest − smallest) / median."),
        repeat(
            [
                ("system", machine.system),
                ("data on", machine.storage),
                *((name, version) for name, version in result.versions.items()),
                ("load average", f"{machine.load_before:.2f} before, {machine.load_after:.2f} after"),
            ],
            result.command,
        ),
    ]
    return html_page.page(title, "".join(parts))


def _chart(result: Result) -> str:
    """Each ratio as a share of what is wanted: half a bar is just enough, for `at most` no more than half."""
    rows = [
        Bar(one.title, one.ratio / one.wanted, f"{one.ratio:.2f} · {one.mark} {one.wanted:g}",
            "fail" if kind_of(one) == "bad" else "s2" if one.at_most else "s1")
        for one in result.outcomes
        if one.ratio is not None and one.wanted
    ]  # fmt: skip
    if not rows:
        return ""
    caption = (
        "Each bar shows a result relative to its target, which is at the midpoint. The bar should reach "
        "the midpoint or, where lower is better, stay below it."
    )
    return figure("Ratios", caption, bars("Ratios relative to their targets", rows, _FULL))
