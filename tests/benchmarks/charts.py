"""The SVG elements of all charts, and the plot of a curve.

Both axes of a curve are logarithmic, and the x-axis labels are the measured points. Each point is the median of all
rounds, and the thin line through it is their range.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from html import escape
from typing import NamedTuple

from tests.benchmarks.results import Results

WIDTH, HEIGHT = 640, 340
LEFT, RIGHT, TOP, BOTTOM = 80, 620, 50, 290
COLOURS = {"danube-raft": "#0b66c3", "etcd": "#c2571a"}
GRID = "#ddd"
GREY = " fill='#555'"
MAX_TICKS = 7


class Chart(NamedTuple):
    """The chart of one figure of a curve. `format_x` formats the labels of the x-axis."""

    curve: str
    figure: str
    title: str
    x_title: str
    format_x: Callable[[int], str] = "{:,}".format


class Axis:
    """Maps values to pixels."""

    def __init__(self, low: float, high: float, first_pixel: float, last_pixel: float) -> None:
        self._low = math.log(low)
        self._pixels_per_unit = (last_pixel - first_pixel) / ((math.log(high) - self._low) or 1)
        self._first_pixel = first_pixel

    def to_pixel(self, value: float) -> float:
        """Return the pixel coordinate of a value."""
        return round(self._first_pixel + (math.log(value) - self._low) * self._pixels_per_unit, 1)


def choose_ticks(low: float, high: float) -> list[float]:
    """Return ticks of the series 1, 2, 5, 10… that cover the range, or only powers of ten if there are too many."""
    for steps in ((1, 2, 5), (1,)):
        decades = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
        candidates = [step * 10.0**decade for decade in decades for step in steps]
        lowest = max(tick for tick in candidates if tick <= low)
        highest = min(tick for tick in candidates if tick >= high)
        ticks = [tick for tick in candidates if lowest <= tick <= highest]
        if len(ticks) <= MAX_TICKS:
            break
    return ticks if len(ticks) > 1 else [ticks[0], ticks[0] * 10]


def draw(results: Results, chart: Chart) -> str:
    """Return the chart as SVG, with a line for each system."""
    runs = [run for run in results.runs if run.case == chart.curve and run.figures.get(chart.figure)]
    x_values = sorted({run.x for run in runs})
    values = [run.figures[chart.figure] for run in runs]
    ticks = choose_ticks(min(values), max(values))
    x_axis = Axis(x_values[0], x_values[-1], LEFT + 20, RIGHT - 20)
    y_axis = Axis(ticks[0], ticks[-1], BOTTOM, TOP)
    parts = [text(LEFT, 22, chart.title, "start", " font-weight='bold'")]
    for tick in ticks:
        parts.append(line(LEFT, y_axis.to_pixel(tick), RIGHT, y_axis.to_pixel(tick), GRID))
        parts.append(text(LEFT - 8, y_axis.to_pixel(tick) + 4, f"{tick:,.10g}", "end"))
    parts += [text(x_axis.to_pixel(x), BOTTOM + 20, chart.format_x(x), "middle") for x in x_values]
    parts.append(text((LEFT + RIGHT) / 2, BOTTOM + 42, chart.x_title, "middle"))
    systems = [system for system in COLOURS if any(run.system == system for run in runs)]
    for number, system in enumerate(systems):
        parts.append(text(RIGHT - 90 * number, 22, system, "end", f" fill='{COLOURS[system]}'"))
        points = [(x, results.values(chart.curve, system, chart.figure, x)) for x in x_values]
        parts += _curve(
            [(x_axis.to_pixel(x), [y_axis.to_pixel(value) for value in samples]) for x, samples in points if samples],
            system,
        )
    return document(parts, HEIGHT)


def _curve(points: Sequence[tuple[float, list[float]]], system: str) -> list[str]:
    """Return the SVG elements of a line through the medians, and of the range at each point."""
    colour = COLOURS[system]
    medians = [(x, statistics.median(samples)) for x, samples in points]
    parts = [polyline(medians, colour)]
    parts += [line(x, min(samples), x, max(samples), colour) for x, samples in points if len(samples) > 1]
    return parts + [dot(x, y, colour, 3) for x, y in medians]


def document(parts: Iterable[str], height: int) -> str:
    """Return an SVG file. It has its own background, so that it is legible on a dark page too."""
    svg_tag = (
        f"<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' width='{WIDTH}' height='{height}' "
        "font-family='Helvetica, Arial, sans-serif' font-size='12'>"
    )
    return "\n".join([svg_tag, "<rect width='100%' height='100%' rx='6' fill='white'/>", *parts, "</svg>\n"])


def polyline(points: Iterable[tuple[float, float]], colour: str) -> str:
    path = " ".join(f"{x:g},{y:g}" for x, y in points)
    return f"<polyline points='{path}' fill='none' stroke='{colour}' stroke-width='2' stroke-linejoin='round'/>"


def line(x1: float, y1: float, x2: float, y2: float, colour: str) -> str:
    return f"<line x1='{x1:g}' y1='{y1:g}' x2='{x2:g}' y2='{y2:g}' stroke='{colour}'/>"


def dot(x: float, y: float, colour: str, radius: float, attributes: str = "") -> str:
    return f"<circle cx='{x:g}' cy='{y:g}' r='{radius}' fill='{colour}'{attributes}/>"


def rectangle(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f"<rect x='{x:g}' y='{y:g}' width='{width:g}' height='{height:g}' fill='{colour}'/>"


def text(x: float, y: float, content: str, anchor: str, attributes: str = "") -> str:
    return f"<text x='{x:g}' y='{y:g}' text-anchor='{anchor}'{attributes}>{escape(content)}</text>"
