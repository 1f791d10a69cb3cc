"""Shows a ring in a notebook: its circle, beside a table of its nodes."""

from __future__ import annotations

import binascii
from collections.abc import Iterable, Sequence
from itertools import groupby

from coterie._base.tables import ROWS_MAX, label, table

#: The number of equal slices in which the circle is drawn. Each is narrower than a pixel.
SLICES = 1000

# Okabe and Ito's palette, which color-blind readers can distinguish.
_FIRST_COLORS = ("#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00", "#f0e442")
_MORE_COLORS = (
    *("#7b4fc9", "#8c564b", "#99dd55", "#b2182b", "#ffb3a7", "#00e0d0", "#6b7d00"),
    *("#ff3fb4", "#c5b0f5", "#11605c", "#d2b48c", "#3d4bff", "#882266"),
)
_GRAY = "#999999"
_BAR_PIXELS = 100


def ring_html(title: str, nodes: Sequence[tuple[str, float, float]], owners: Sequence[int]) -> str:
    """Return the display of a ring. Of many nodes, those with the largest shares get a row and a color.

    `nodes` has each node's name, weight and share. `owners` has a position in `nodes` for each slice of the
    circle, and is empty if the ring has no circle.
    """
    by_share = sorted(range(len(nodes)), key=lambda position: -nodes[position][2])
    listed = sorted(by_share[:ROWS_MAX])
    colors = dict(zip(listed, _colors(nodes[position][0] for position in listed), strict=True))
    largest = max((share for _, _, share in nodes), default=1)
    rows = []
    for position, color in colors.items():
        name, weight, share = nodes[position]
        bar = _bar(color, share / largest)
        rows.append([label(name), f"{weight:g}", _percent(share), bar])
    if others := [nodes[position] for position in by_share[ROWS_MAX:]]:
        _, weights, shares = zip(*others, strict=True)
        bar = _bar(_GRAY, min(1, sum(shares) / largest))
        rows.append([f"{len(others):,} more", f"{sum(weights):g}", _percent(sum(shares)), bar])
    legend = table(title, ("node", "weight", "share", ""), rows)
    if not owners:
        return legend
    parts = _circle([colors.get(owner, _GRAY) for owner in owners]), legend
    return "".join(f'<div style="display:inline-block;vertical-align:middle">{part}</div>' for part in parts)


def _colors(names: Iterable[str]) -> list[str]:
    """Return a different color for each name. A name has a preferred color, so most keep theirs if a node leaves."""
    colors: list[str] = []
    for name in names:
        start = binascii.crc32(name.encode()) % len(_FIRST_COLORS)
        choices = (*_FIRST_COLORS[start:], *_FIRST_COLORS[:start], *_MORE_COLORS)
        colors.append(next(color for color in choices if color not in colors))
    return colors


def _percent(share: float) -> str:
    return f"{share:.1%}" if share >= 0.01 else f"{100 * share:.2g}%"


def _bar(color: str, length: float) -> str:
    width = max(4, round(_BAR_PIXELS * length))
    return f'<div style="width:{width}px;height:12px;background-color:{color}"></div>'


def _circle(colors: Sequence[str]) -> str:
    """Return an image of a circle whose slices have these colors, clockwise from the top."""
    strokes = []
    for color in dict.fromkeys(colors):
        # One dashed circle draws all arcs of a color. Its pattern begins with a dash, and ends with a gap.
        runs = [len(list(run)) for _, run in groupby(each == color for each in colors)]
        if colors[0] != color:
            runs.insert(0, 0)
        if colors[-1] == color:
            runs.append(0)
        dashes = " ".join(map(str, runs))
        strokes.append(
            f'<circle r="100" pathLength="{SLICES}" stroke="{color}" stroke-dasharray="{dashes}"/>'
        )
    svg = (
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="-125 -125 250 250">'
        f'<g fill="none" stroke-width="32" transform="rotate(-90)">{"".join(strokes)}</g></svg>'
    )
    # An untrusted notebook removes SVG elements from HTML, but keeps images.
    data = binascii.b2a_base64(svg.encode(), newline=False).decode()
    return f'<img width="250" height="250" alt="The arcs of the ring" src="data:image/svg+xml;base64,{data}">'
