"""Builds the pages, charts and tables of the chaos reports.

A page has no scripts and loads nothing. It is built as a tree, so no text can become markup.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar
from xml.etree.ElementTree import Element, SubElement, tostring

from chaos.reporting.timeline import Level, Step

LEFT, WIDTH, ROW, HEIGHT = 170, 900, 16, 80
"""Pixels: the labels, the time axis, one kind of fault, and one chart."""
TICKS_S = (1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600)
TICKS_MAX = 15
STYLE = """
body { font: 15px/1.45 system-ui, sans-serif; color: #1c2430; background: #fff;
       max-width: 1100px; margin: 2em auto; padding: 0 1em; overflow-wrap: anywhere }
h1 { font-size: 1.5em }
h1.pass { color: #17703a } h1.fail, tr.bad { color: #b3261e } h1.invalid { color: #8a5a00 }
h3 { margin: 1em 0 0 } p { margin: .3em 0; white-space: pre-wrap }
table { border-collapse: collapse; width: 100%; overflow-wrap: break-word }
th, td { text-align: left; vertical-align: top; padding: .2em 1em .2em 0;
         border-bottom: 1px solid #dde1e6 }
svg { display: block; width: 100% } svg text { font-size: 11px; fill: #4a5562 }
.grid { stroke: #dde1e6 } .fault { fill: #d9822b } .void { fill: #fff; stroke: #6b7580 }
.during { fill: #d9822b; opacity: .13 } .outage { fill: #4a5562; opacity: .3 }
.violation { fill: #b3261e } path { fill: none; stroke-width: 1.5 }
.rate, .p50 { stroke: #1d5fb8 } .p99 { stroke: #7b3fa0; stroke-width: 1 }
.bound { stroke: #4a5562; stroke-width: 1; stroke-dasharray: 3 2 }
"""
StepT = TypeVar("StepT", Step, Level)


def new_page(title: str, style: str = "") -> tuple[Element, Element]:
    """Returns an empty page and its body. `style` adds CSS rules."""
    html = Element("html", lang="en")
    head, body = add(html, "head"), add(html, "body")
    add(head, "meta", charset="utf-8")
    add(head, "meta", name="viewport", content="width=device-width")
    add(head, "title", title)
    add(head, "style", STYLE + style)
    return html, body


def text_of(html: Element) -> str:
    """Returns a page as HTML."""
    return "<!doctype html>\n" + tostring(html, "unicode", method="html") + "\n"


class Chart:
    """An SVG image with a time axis."""

    def __init__(
        self, parent: Element, seconds: float, height: int, *, left: int = LEFT, width: int = WIDTH
    ) -> None:
        self._left, self._width, ticks = left, width, TICKS_MAX * width / WIDTH
        self._seconds, self._height = seconds, height
        self._svg = add(
            parent, "svg", viewBox=f"0 -8 {self._left + self._width + 30} {height + 28}"
        )
        tick_s = next((s for s in TICKS_S if seconds / s <= ticks), int(seconds / ticks))
        for at_s in range(0, int(seconds) + 1, tick_s):
            x = self._x(at_s)
            add(self._svg, "line", class_="grid", x1=x, x2=x, y1=0, y2=height)
            add(self._svg, "text", f"{at_s} s", x=x, y=height + 14, text_anchor="middle")

    def label(self, text: str, y: float) -> None:
        """Writes a text to the left of the chart."""
        add(self._svg, "text", text, x=self._left - 8, y=y + 4, text_anchor="end")

    def level(self, text: str, share: float) -> None:
        """Draws a labelled horizontal line at a share of the height."""
        y = self._height * (1 - share)
        self.label(text, y)
        add(
            self._svg, "line", class_="grid", x1=self._left, x2=self._left + self._width, y1=y, y2=y
        )

    def box(self, style: str, from_s: float, until_s: float, y: int, height: int) -> Element:
        """Draws a span of time, wide enough to be seen."""
        x = self._x(from_s)
        width = round(max(2.0, self._x(until_s) - x), 1)
        return add(self._svg, "rect", class_=style, x=x, y=y, width=width, height=height)

    def line(
        self, style: str, steps: Sequence[StepT], share: Callable[[StepT], float | None]
    ) -> None:
        """Draws a value of each step as a share of the height. A step without one is a gap."""
        # In an SVG path, M moves to a point, L draws a line to it, and H draws horizontally.
        path, pen = [], "M"
        for step in steps:
            value = share(step)
            if value is not None:
                y = self._height * (1 - value)
                path.append(f"{pen}{self._x(step.from_s)} {y:.1f}H{self._x(step.until_s)}")
            pen = "M" if value is None else "L"
        add(self._svg, "path", class_=style, d="".join(path))

    def _x(self, at_s: float) -> float:
        return round(self._left + self._width * at_s / self._seconds, 1)


def table(
    body: Element, title: str, heads: Sequence[str], rows: Iterable[tuple[Sequence[object], object]]
) -> None:
    """Adds a table, unless it is empty. Each row has its cells, and whether it is bad news."""
    element = Element("table")
    for cells, bad in rows:
        row = add(element, "tr", class_="bad" if bad else "")
        for cell in cells:
            add(row, "td", str(cell))
    if len(element):
        element.insert(0, Element("tr"))
        for head in heads:
            add(element[0], "th", head)
        add(body, "h2", title)
        body.append(element)


def add(parent: Element, tag: str, text: str = "", **attributes: object) -> Element:
    """Appends an element, and returns it. `text_anchor` sets `text-anchor`, `class_` `class`."""
    named = {name.rstrip("_").replace("_", "-"): str(value) for name, value in attributes.items()}
    element = SubElement(parent, tag, named)
    element.text = text
    return element
