"""The SVG elements of all charts."""

from __future__ import annotations

import math
from collections.abc import Iterable
from html import escape

WIDTH = 640
COLOURS = {"danube-raft": "#0b66c3", "etcd": "#c2571a"}
GRID = "#ddd"
GREY = " fill='#555'"


class Axis:
    """Maps values to pixels, on a logarithmic scale."""

    def __init__(self, low: float, high: float, first_pixel: float, last_pixel: float) -> None:
        self._low = math.log(low)
        self._pixels_per_unit = (last_pixel - first_pixel) / ((math.log(high) - self._low) or 1)
        self._first_pixel = first_pixel

    def to_pixel(self, value: float) -> float:
        """Return the pixel coordinate of a value."""
        return round(self._first_pixel + (math.log(value) - self._low) * self._pixels_per_unit, 1)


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
