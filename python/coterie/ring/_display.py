"""Shows a ring in a notebook: its circle, beside a table of its nodes."""

from __future__ import annotations

import binascii
import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import groupby

from coterie._base.tables import ROWS_MAX, label, table
from coterie.ring._colors import node_colors

#: The number of equal slices in which the circle is drawn. Each is narrower than a pixel.
SLICES = 1000

_GRAY = "#999999"
_BAR_PIXELS = 100


def ring_html(title: str, nodes: Sequence[tuple[str, float, float]], owners: Sequence[int]) -> str:
    """Return the display of a ring. Of many nodes, those with the largest shares get a row and a color.

    `nodes` has each node's name, weight and share. `owners` has a position in `nodes` for each slice of the
    circle, and is empty if the ring has no circle.
    """
    positions = list(range(len(nodes)))
    if len(nodes) > ROWS_MAX:
        positions.sort(key=lambda position: -nodes[position][2])
        title += f": the {ROWS_MAX} largest shares"
    listed = positions[:ROWS_MAX]
    colors = dict(zip(listed, node_colors([nodes[position][0] for position in listed]), strict=True))
    entries = [(*nodes[position], color) for position, color in colors.items()]
    if others := [nodes[position] for position in positions[ROWS_MAX:]]:
        _, weights, shares = zip(*others, strict=True)
        entries.append((f"{len(others):,} more", sum(weights), sum(shares), _GRAY))
    largest = max((share for _, _, share, _ in entries), default=1)
    rows = [
        [label(name), f"{weight:g}", _percent(share), _swatch(color), _bar(color, share / largest)]
        for name, weight, share, color in entries
    ]
    legend = table(title, ("node", "weight", "share", "", ""), rows)
    if not owners:
        return legend
    parts = _circle([colors.get(owner, _GRAY) for owner in owners]), legend
    return "".join(f'<div style="display:inline-block;vertical-align:middle">{part}</div>' for part in parts)


def _percent(share: float) -> str:
    return f"{share:.1%}" if share >= 0.01 else f"{100 * share:.2g}%"


def _swatch(color: str) -> str:
    return f'<span style="color:{color};font-size:20px;line-height:12px">●</span>'


def _bar(color: str, length: float) -> str:
    return f'<div style="width:{_BAR_PIXELS * length:.2f}px;height:12px;background-color:{color}"></div>'


def _circle(colors: Sequence[str]) -> str:
    """Return an image of a circle whose slices have these colors, clockwise from the top."""
    wedges: defaultdict[str, str] = defaultdict(str)
    for color, run in groupby(range(SLICES), colors.__getitem__):
        slices = list(run)
        # With a corner every 18 degrees, a wedge's straight edges stay outside the band that the mask shows.
        wedges[color] += "M0 0 " + " ".join(map(_corner, [*slices[:: SLICES // 20], slices[-1] + 1]))
    paths = "".join(f'<path fill="{color}" d="{outline}"/>' for color, outline in wedges.items())
    # Antialiasing would let the background show between wedges, so only the mask has smooth edges.
    svg = (
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="-1000 -1000 2000 2000">'
        '<mask id="band"><circle r="800" fill="none" stroke="#fff" stroke-width="256"/></mask>'
        f'<g mask="url(#band)" shape-rendering="crispEdges">{paths}</g></svg>'
    )
    # An untrusted notebook removes SVG elements from HTML, but keeps images.
    data = binascii.b2a_base64(svg.encode(), newline=False).decode()
    return f'<img width="250" height="250" alt="The arcs of the ring" src="data:image/svg+xml;base64,{data}">'


def _corner(position: int) -> str:
    angle = math.tau * position / SLICES
    return f"{round(999 * math.sin(angle))} {round(-999 * math.cos(angle))}"
