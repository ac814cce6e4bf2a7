"""Charts as inline SVG: line charts, which leather draws, and bars.

Nothing here has a colour. Each mark has a class, such as `s1` to `s6` or `fail`, and the page's style sheet
says what that looks like by day, by night and on paper. All text is escaped here.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from html import escape
from itertools import groupby
from math import floor, log10
from typing import Final
from xml.etree import ElementTree

from msgspec import Struct

#: A chart is drawn for either width, and the style sheet shows the one that fits: letters keep their size.
WIDTHS: Final = {"wide": 720, "narrow": 350}
_HEIGHT: Final = 270
_BANDS_MAX: Final = 300
COLOURS: Final = 6

Format = Callable[[float], str]
Point = tuple[float, float | None]


class Line(Struct):
    """A row of points, x rising; where y is None, the line has a gap."""

    name: str
    points: list[Point]
    style: str = "s1"
    filled: bool = False


class Bar(Struct):
    name: str
    value: float
    said: str
    style: str = "s1"


class Band(Struct):
    """From one x to another, told when pointed at: `hit`, not seen until then, or `out`, an outage.
    `death`: a line at `begin`, with its name in the legend."""

    begin: float
    end: float
    said: str
    style: str = "hit"
    name: str = ""


class _Shape(Struct):
    """Connected points, with their CSS classes and their tooltip."""

    points: list[tuple[float, float]]
    style: str
    tooltip: str = ""


def plain(value: float) -> str:
    return f"{value:,.6g}"


def line_chart(
    title: str,
    lines: Sequence[Line],
    bands: Sequence[Band] = (),
    *,
    x_labels: Mapping[float, str] | None = None,
    y_format: Format = plain,
    logarithmic: bool = False,
) -> str:
    """Return a chart with its legend. Without `x_labels`, x is a time in seconds."""
    # Imported here, so that only a process that writes HTML pays for it.
    import leather

    chart, values = leather.Chart(), [y for line in lines for _, y in line.points if y] or [1.0]
    if logarithmic:
        # leather has only linear scales, so it gets the logarithms, and labels for them.
        low, high = floor(log10(min(values))), floor(log10(max(values))) + 1
        steps = (1, 2, 5) if high - low <= 3 else (1,)
        ticks = [power + log10(step) for power in range(low, high) for step in steps]
        chart.add_y_axis([*ticks, high], lambda y, *_: y_format(10.0**y))
    else:
        low, high = 0, leather.Linear(0, max(values)).ticks()[-1]
        chart.add_y_axis(tick_formatter=lambda y, *_: y_format(float(y)))
    chart.add_y_scale(low, high)
    chart.add_x_axis(list(x_labels or ()), lambda x, *_: x_labels[x] if x_labels else f"{float(x):g} s")
    # The invisible origin makes the x axis include 0, and lets leather draw a chart without points.
    shapes = [_Shape([(0.0, low)], "origin")]
    for line in lines:
        shapes += _shapes_of(line, low, logarithmic)
    for band in bands[:_BANDS_MAX]:
        corners = [(band.begin, low), (band.begin, high), (band.end, high), (band.end, low)]
        shapes.append(_Shape(corners[:2] if band.begin == band.end else corners, band.style, band.said))
    # leather starts a new path after each gap, so every shape becomes one path.
    chart.add_line([point for shape in shapes for point in (*shape.points, (0.0, None))])
    charts = "".join(
        f'<svg class="{name}" viewBox="0 0 {width} {_HEIGHT}" role="img" aria-label="{text(title)}">'
        f"{_styled(chart.to_svg_group(width, _HEIGHT), shapes)}</svg>"
        for name, width in WIDTHS.items()
    )
    return charts + _legend([*lines, *(band for band in bands if band.name)])


def _shapes_of(line: Line, low: float, logarithmic: bool) -> Iterator[_Shape]:
    """Yield the shapes for each stretch of a line that has no gap. `low` is the bottom of the chart."""
    points = [(x, log10(y) if y else None) for x, y in line.points] if logarithmic else line.points
    for _, group in groupby(points, lambda point: point[1] is None):
        run = [(x, y) for x, y in group if y is not None]
        if len(run) == 1:
            yield _Shape(run * 2, f"dot {line.style}")
        elif run:
            if line.filled:
                yield _Shape([(run[0][0], low), *run, (run[-1][0], low)], f"area {line.style}")
            yield _Shape(run, f"line {line.style}")


def _styled(chart: ElementTree.Element, shapes: Sequence[_Shape]) -> str:
    """Return a chart as SVG, in which each path has the classes and the tooltip of its shape."""
    for shape, path in zip(shapes, chart.iter("path"), strict=True):
        # leather writes 28 digits for each coordinate.
        path.attrib = {"class": shape.style, "d": re.sub(r"(\.\d)\d+\b", r"\1", path.attrib["d"])}
        if shape.tooltip:
            ElementTree.SubElement(path, "title").text = _visible(shape.tooltip)
    return ElementTree.tostring(chart, encoding="unicode")


def bars(title: str, rows: Sequence[Bar], most: float | None = None) -> str:
    """Horizontal bars with their names and values, as HTML that wraps where it must; `most`: a full one."""
    full = most or max((row.value for row in rows), default=0.0) or 1.0
    cells = "".join(
        f"<span>{text(row.name)}</span>"
        f'<svg class="bar" viewBox="0 0 100 10" preserveAspectRatio="none" aria-hidden="true">'
        f'<rect class="track" width="100" height="10"/>'
        f'<rect class="{row.style}" width="{100 * min(1, max(0, row.value / full)):.2f}" height="10"/></svg>'
        f'<span class="said">{text(row.said)}</span>'
        for row in rows
    )
    return f'<div class="bars" role="group" aria-label="{text(title)}">{cells}</div>'


def _legend(lines: Sequence[Line | Band]) -> str:
    keys = "".join(
        '<li><svg viewBox="0 0 30 10" aria-hidden="true">'
        f'<path class="line {line.style}" d="M0,5L30,5"/></svg>{text(line.name)}</li>'
        for line in lines
    )
    return f'<ul class="legend">{keys}</ul>'


def style(number: int) -> str:
    return f"s{number % COLOURS + 1}"


def text(said: str) -> str:
    """Escaped, for content and for attributes in quotes; control characters become visible."""
    return escape(_visible(said), quote=True)


def _visible(said: str) -> str:
    return "".join(char if char.isprintable() else "�" for char in said)
