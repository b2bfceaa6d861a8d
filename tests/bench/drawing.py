"""Plots curves as SVG. Both axes are logarithmic, and the x-axis labels are the measured points.

Each point is the median of all rounds, and the thin line through it is their range.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable
from html import escape
from typing import NamedTuple

from tests.bench.record import Record

WIDTH, HEIGHT = 640, 340
LEFT, RIGHT, TOP, BOTTOM = 80, 620, 50, 290
COLOURS = {"danube-raft": "#0b66c3", "etcd": "#c2571a"}
TICKS_MAX = 7


class Picture(NamedTuple):
    """One figure of a curve. `place` writes a number of the horizontal axis."""

    curve: str
    figure: str
    title: str
    horizontal: str
    place: Callable[[int], str] = "{:,}".format


class Axis:
    """Maps values to pixels."""

    def __init__(self, low: float, high: float, first: float, last: float) -> None:
        self._low = math.log(low)
        self._step = (last - first) / ((math.log(high) - self._low) or 1)
        self._first = first

    def at(self, value: float) -> float:
        """The place of a value."""
        return round(self._first + (math.log(value) - self._low) * self._step, 1)


def ticks(low: float, high: float) -> list[float]:
    """1, 2, 5, 10, 20… from below the lowest value to above the highest; only powers of ten if these would be too many."""
    for steps in ((1, 2, 5), (1,)):
        decades = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
        marks = [step * 10.0**decade for decade in decades for step in steps]
        begin = max(mark for mark in marks if mark <= low)
        end = min(mark for mark in marks if mark >= high)
        found = [mark for mark in marks if begin <= mark <= end]
        if len(found) <= TICKS_MAX:
            break
    return found if len(found) > 1 else [found[0], found[0] * 10]


def draw(record: Record, picture: Picture) -> str:
    """The picture of what was measured, with a line for each system."""
    runs = [run for run in record.runs if run.case == picture.curve and run.figures.get(picture.figure)]
    places = sorted({run.x for run in runs})
    values = [run.figures[picture.figure] for run in runs]
    marks = ticks(min(values), max(values))
    across = Axis(places[0], places[-1], LEFT + 20, RIGHT - 20)
    up = Axis(marks[0], marks[-1], BOTTOM, TOP)
    parts = [_text(LEFT, 22, picture.title, "start", " font-weight='bold'")]
    for mark in marks:
        parts.append(_line(LEFT, up.at(mark), RIGHT, up.at(mark), "#ddd"))
        parts.append(_text(LEFT - 8, up.at(mark) + 4, f"{mark:,.10g}", "end"))
    parts += [_text(across.at(place), BOTTOM + 20, picture.place(place), "middle") for place in places]
    parts.append(_text((LEFT + RIGHT) / 2, BOTTOM + 42, picture.horizontal, "middle"))
    systems = [system for system in COLOURS if any(run.system == system for run in runs)]
    for number, system in enumerate(systems):
        parts.append(_text(RIGHT - 90 * number, 22, system, "end", f" fill='{COLOURS[system]}'"))
        points = [(x, record.values(picture.curve, system, picture.figure, x)) for x in places]
        parts += _curve([(across.at(x), [up.at(each) for each in found]) for x, found in points if found], system)
    head = (
        f"<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {HEIGHT}' width='{WIDTH}' height='{HEIGHT}' "
        "font-family='sans-serif' font-size='12'>"
    )
    return "\n".join([head, "<rect width='100%' height='100%' fill='white'/>", *parts, "</svg>\n"])


def _curve(points: Iterable[tuple[float, list[float]]], system: str) -> list[str]:
    """A line through the medians, and the range of each."""
    colour = COLOURS[system]
    medians = [(x, statistics.median(found)) for x, found in points]
    path = " ".join(f"{x},{y:g}" for x, y in medians)
    parts = [f"<polyline points='{path}' fill='none' stroke='{colour}' stroke-width='2'/>"]
    parts += [_line(x, min(found), x, max(found), colour) for x, found in points if len(found) > 1]
    return parts + [f"<circle cx='{x}' cy='{y:g}' r='3' fill='{colour}'/>" for x, y in medians]


def _line(x1: float, y1: float, x2: float, y2: float, colour: str) -> str:
    return f"<line x1='{x1}' y1='{y1}' x2='{x2}' y2='{y2}' stroke='{colour}'/>"


def _text(x: float, y: float, text: str, anchor: str, more: str = "") -> str:
    return f"<text x='{x}' y='{y}' text-anchor='{anchor}'{more}>{escape(text)}</text>"
