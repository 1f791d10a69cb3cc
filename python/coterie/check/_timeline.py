"""Pictures of a conflict: timelines of its operations, as SVG and as text."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from itertools import accumulate
from typing import NamedTuple

from coterie.check._history import Operation, times_in_order


class Bar(NamedTuple):
    """An operation as a bar from column `first` to column `last`. Each start or end time has its own column."""

    operation: Operation
    role: str
    lane: int
    first: int
    last: int | None
    """None if the end is unknown or does not matter."""


READS = {"read", "get", "dequeue", "contains", "pop"}
WORDS_MAX = 28


def describe(operation: Operation) -> str:
    """Return a short text with the operation, its argument and its result."""
    words = [operation.operation]
    if operation.value is not None:
        words.append(_short(operation.value))
    if operation.outcome == "unknown":
        words.append("→ ?")
    elif operation.outcome == "fail":
        words.append("✗")
    elif operation.result is not None or operation.operation in READS:
        words.append(f"→ {_short(operation.result)}")
    return " ".join(words)


def text_of(value: object) -> str:
    """Return the `repr` of a value. An integer is hexadecimal if it has more digits than Python will convert."""
    try:
        return repr(value)
    except ValueError:
        if isinstance(value, int):
            return hex(value)
        raise


def _short(value: object) -> str:
    text = text_of(value)
    return text if len(text) <= WORDS_MAX else f"{text[: WORDS_MAX - 1]}…"


def bars(operations: Sequence[Operation], roles: Sequence[str]) -> list[Bar]:
    """Assign lanes and columns to operations, which are sorted by their starts."""
    starts, ends = times_in_order(operations)
    # If one operation starts exactly when another ends, the two overlap. So sort starts before ends.
    marks = sorted({(start, 0) for start in starts} | {(end, 1) for end in ends if end is not None})
    column = {mark: index for index, mark in enumerate(marks)}
    laid_out = []
    # The last occupied column of each lane. Each process numbers its lanes from 0.
    lanes_by_process: dict[object, dict[int, int]] = {}
    for operation, role, start, end in zip(operations, roles, starts, ends, strict=True):
        first = column[start, 0]
        last = None if end is None or role == "perhaps" else column[end, 1]
        lanes = lanes_by_process.setdefault(operation.process, {})
        # Use the process's first free lane. An operation without an end occupies its lane forever.
        lane = next((lane for lane, busy in lanes.items() if busy < first), len(lanes))
        lanes[lane] = len(marks) if last is None else last
        laid_out.append(Bar(operation, role, lane, first, last))
    # In the picture, the lanes of each process come below those of the earlier processes.
    offsets = accumulate(map(len, lanes_by_process.values()), initial=0)
    above = dict(zip(lanes_by_process, offsets, strict=False))
    return [bar._replace(lane=above[bar.operation.process] + bar.lane) for bar in laid_out]


# Okabe and Ito's colors, which color-blind readers can tell apart, for light and for dark pages.
LIGHT = "--answered:#0072b2;--last:#d55e00;--perhaps:#009e73"
DARK = "--answered:#56b4e9;--last:#e69f00;--perhaps:#2fc39a"
# In a web page, the text takes the page's color. In a notebook, the colors follow the notebook's theme, which may
# differ from the system theme. Only a standalone picture file follows the system theme.
STYLE = f"""\
.coterie-timeline{{{LIGHT};max-width:100%;height:auto;font:12px system-ui,sans-serif}}
:root.coterie-timeline{{color:#222;background:#fff}}
@media (prefers-color-scheme:dark){{.coterie-timeline{{{DARK}}}:root.coterie-timeline{{color:#ddd;background:#111}}}}
[data-jp-theme-light=true] .coterie-timeline,[data-theme=light] .coterie-timeline,.vscode-light .coterie-timeline{{{LIGHT}}}
[data-jp-theme-light=false] .coterie-timeline,[data-theme=dark] .coterie-timeline,.vscode-dark .coterie-timeline{{{DARK}}}
.coterie-timeline text{{fill:currentColor}}
.coterie-timeline .lane{{stroke:currentColor;stroke-opacity:.25}}
.coterie-timeline .time{{opacity:.65;font-size:10px}}
.coterie-timeline .answered{{fill:var(--answered);stroke:var(--answered)}}
.coterie-timeline .last{{fill:var(--last);stroke:var(--last)}}
.coterie-timeline .perhaps{{fill:none;stroke:var(--perhaps);stroke-dasharray:5 3}}
.coterie-timeline rect{{stroke-width:2;fill-opacity:.3}}
"""

LEFT_MIN = 60
TOP = 14
LANE = 44
BAR = 20
CHARACTER = 6.6
COLUMN_MIN = 34.0
COLUMN_MAX = 220.0


def svg(laid_out: Sequence[Bar], title: str) -> str:
    """Return a self-contained SVG picture, without scripts, fonts or external references."""
    names, columns = _grid(laid_out)
    left = max(LEFT_MIN, 20 + int(CHARACTER * max(map(len, names), default=0)))
    step = _step(laid_out, columns)
    width = int(left + step * columns + 10)
    height = TOP + LANE * len(names) + 34
    box = f'viewBox="0 0 {width} {height}" width="{width}" height="{height}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" class="coterie-timeline" role="img" {box}>',
        f"<title>{escape(title)}</title><style>{STYLE}</style>",
    ]
    for lane, name in enumerate(names):
        y = TOP + LANE * lane + 28
        parts.append(f'<text x="8" y="{y + 4}">{escape(name)}</text>')
        parts.append(f'<line class="lane" x1="{left}" y1="{y}" x2="{width - 8}" y2="{y}"/>')
    ticks: dict[float, object] = {}
    for bar in laid_out:
        x = left + step * bar.first
        y = TOP + LANE * bar.lane
        end = width - 10.0 if bar.last is None else left + step * bar.last
        # If an operation's end is unknown or does not matter, its bar extends to the right edge and has square corners.
        parts.append(
            f"<g><title>{escape(_tooltip(bar.operation, bar.role))}</title>"
            f'<rect class="{bar.role}" x="{x:.1f}" y="{y + 18}" width="{max(end - x, 4):.1f}" height="{BAR}" '
            f'rx="{0 if bar.last is None else 4}"/>'
            f'<text x="{x + 2:.1f}" y="{y + 13}">{escape(_label(bar))}</text></g>'
        )
        ticks[x] = bar.operation.start
        if bar.last is not None:
            ticks[end] = bar.operation.end
    y = TOP + LANE * len(names) + 14
    free = 0.0
    for x, time in sorted(ticks.items()):
        label = _time(time, origin=laid_out[0].operation.start)
        # Skip a time label that would overlap the previous label.
        if x >= free:
            parts.append(f'<text class="time" x="{x:.1f}" y="{y}">{escape(label)}</text>')
            free = x + CHARACTER * len(label) + 8
    return "\n".join([*parts, "</svg>", ""])


def _grid(laid_out: Sequence[Bar]) -> tuple[list[str], int]:
    """Return the name of each lane's process, and the number of columns."""
    names = {bar.lane: str(bar.operation.process) for bar in laid_out}
    columns = max((max(bar.first, bar.last or 0) for bar in laid_out), default=0) + 2
    return [names[lane] for lane in sorted(names)], columns


def _label(bar: Bar) -> str:
    if bar.role == "last":
        mark = "✗ "
    elif bar.role == "perhaps":
        mark = "? "
    else:
        mark = ""
    key = "" if bar.operation.key is None else f"{_short(bar.operation.key)}: "
    return f"{mark}{key}{describe(bar.operation)}"


def _step(laid_out: Sequence[Bar], columns: int) -> float:
    """Return a column width at which each label fits before the next bar in its lane, up to a maximum."""
    step = COLUMN_MIN
    for bar in laid_out:
        later = [other.first for other in laid_out if other.lane == bar.lane and other.first > bar.first]
        room = min(later, default=columns) - bar.first
        step = max(step, (CHARACTER * len(_label(bar)) + 10) / room)
    return min(step, COLUMN_MAX)


def _tooltip(operation: Operation, role: str) -> str:
    """Return the full description of an operation, for its tooltip."""
    until = "?" if operation.end is None else operation.end
    if role == "answered":
        meaning = "it stands in the way"
    elif role == "perhaps":
        meaning = "whether it took effect at any time after it began, or never"
    else:
        meaning = "no order explains this answer"
    key = "" if operation.key is None else f", key {operation.key!r}"
    return (
        f"{operation.process}: {describe(operation)}{key}\nfrom {operation.start} to {until}, "
        f"outcome {operation.outcome}\n{meaning}"
    )


def _time(time: object, origin: object) -> str:
    if not isinstance(time, int | float) or not isinstance(origin, int | float):
        return str(time)
    return f"+{time - origin:g}" if time != origin else f"{time:g}" if isinstance(time, float) else str(time)


def text(laid_out: Sequence[Bar]) -> str:
    """Return the picture as text for a terminal: one line per lane, with the labels inside the bars."""
    names, columns = _grid(laid_out)
    widths = [3] * columns
    for bar in laid_out:
        # Widen the first column of a bar until its label fits.
        last = columns - 1 if bar.last is None else bar.last
        widths[bar.first] += max(len(_label(bar)) + 6 - sum(widths[bar.first : last]), 0)
    margin = max(map(len, names), default=0) + 2
    offsets = list(accumulate(widths, initial=margin))
    lines = list(names)
    # Within a lane, the bars are ordered from left to right and do not overlap.
    for bar in laid_out:
        end = offsets[-1 if bar.last is None else bar.last]
        fill = "┄" if bar.role == "perhaps" else "─"
        line = lines[bar.lane].ljust(offsets[bar.first]) + f"├{fill} {_label(bar)} "
        lines[bar.lane] = line.ljust(end, fill) + ("┄" if bar.last is None else "┤")
    return "\n".join(lines)
