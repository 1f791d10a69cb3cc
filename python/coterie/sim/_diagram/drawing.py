"""Diagrams as SVG, without scripts, fonts and links, and without ids that could clash on a page."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from hashlib import blake2b
from html import escape
from itertools import groupby
from math import hypot, sqrt
from unicodedata import east_asian_width

from coterie.sim._diagram.axis import NANOSECOND, Axis
from coterie.sim._diagram.choice import Choice
from coterie.sim._diagram.story import Band, Mark, Message, shape_of
from coterie.sim._values import short

LEFT = 40
RIGHT = 22
TOP = 30
ROW = 64
#: Half the height of the band that shows a fault.
HALF = 28
WIDTH_MIN = 620
WIDTH_MAX = 1600
#: The number of colors that election terms cycle through. They come from Okabe and Ito's color-blind-safe palette.
COLOURS = 4
#: Control characters other than tabs and line breaks, surrogates, and the two non-characters that XML excludes.
FORBIDDEN = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")

LIGHT = (
    "--c0:#0072b2;--c1:#e69f00;--c2:#009e73;--c3:#cc79a7;--bad:#d55e00;--band:#f0e442;--shade:.3;--halo:#fff"
)
DARK = (
    "--c0:#56b4e9;--c1:#e69f00;--c2:#009e73;--c3:#cc79a7;--bad:#ff7a2f;--band:#f0e442;--shade:.16;--halo:#111"
)
STYLE = f"""
&{{{LIGHT};max-width:none;height:auto;font:11px system-ui,sans-serif}}
@media(prefers-color-scheme:dark){{&{{{DARK}}}}}
[data-jp-theme-light=true] &,[data-theme=light] &,.vscode-light &{{{LIGHT};--halo:var(--jp-layout-color0,#fff)}}
[data-jp-theme-light=false] &,[data-theme=dark] &,.vscode-dark &{{{DARK};--halo:var(--jp-layout-color0,#111)}}
& text{{fill:currentColor;stroke:none}}
& .w{{paint-order:stroke;stroke:var(--halo);stroke-width:3px;stroke-linejoin:round;font-size:10px}}
& .n{{font-weight:600;font-size:12px}}
& .q{{font-size:10px;opacity:.75}}
& .l{{stroke:currentColor;stroke-width:1.5;opacity:.6}}
& .g{{stroke:currentColor;stroke-width:.7;opacity:.18}}
& .p{{stroke-width:3.5;fill:none}}& .k{{stroke-dasharray:5 2.5}}& .f{{stroke-width:9}}
& .c0{{stroke:var(--c0)}}& .c1{{stroke:var(--c1)}}& .c2{{stroke:var(--c2)}}& .c3{{stroke:var(--c3)}}
& .m{{stroke:currentColor;fill:currentColor;stroke-width:1.1;opacity:.8}}
& .m.b{{opacity:.38}}
& .m.x{{stroke:var(--bad);fill:none;stroke-dasharray:4 2.5;opacity:1}}
& .m.u{{stroke-dasharray:1.5 3}}& .m.d{{stroke-dasharray:7 2 2 2}}
& .s,& .y{{stroke-dasharray:none}}& .y{{stroke-width:2}}& .v{{stroke-width:3;opacity:.55}}
& .t{{stroke:transparent;stroke-width:9;fill:none;stroke-dasharray:none}}
& .m:hover,& .a:hover{{opacity:1;stroke-width:2.6}}
& .a{{stroke:currentColor;fill:var(--halo);stroke-width:1.2}}& .a.i{{fill:currentColor}}
& .e{{stroke:var(--bad);stroke-width:3.2;fill:none;stroke-linecap:round}}& .r{{stroke:currentColor;stroke-width:2;fill:var(--halo)}}
& .o{{fill:var(--band);fill-opacity:var(--shade);stroke:currentColor;stroke-opacity:.35;stroke-dasharray:2 2;stroke-width:.8}}
& .z{{stroke:currentColor;stroke-width:13;stroke-dasharray:1.6 2.6;opacity:.55}}
& .h{{stroke:var(--c2);stroke-width:1.5;stroke-dasharray:6 3;fill:none}}
& .j{{stroke:var(--bad);stroke-width:1.6;stroke-dasharray:5 3;fill:none}}
& .j+text,& .b1{{fill:var(--bad);font-weight:600}}
& .bar{{fill:currentColor;opacity:.35}}
""".replace("\n", "")
SCOPE = f"coterie-{blake2b(STYLE.encode(), digest_size=4).hexdigest()}"
ALONE = "&{color:#1a1a1a;background:#fff}@media(prefers-color-scheme:dark){&{color:#e8e8e8;background:#111}}"


def page(body: str) -> str:
    """Return an HTML page that contains a picture."""
    return (
        '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8"><meta name="color-scheme" content="light dark">'
        f"<title>What happened</title></head>\n<body>{body}</body></html>\n"
    )


class Drawing:
    """The state of one picture while it is drawn."""

    def __init__(self, choice: Choice, width: int | None, *, linear: bool) -> None:
        self.choice = choice
        times = self.times()
        self.width = width or min(max(LEFT + RIGHT + 13 * len(times), WIDTH_MIN), WIDTH_MAX)
        self.axis = Axis(times, LEFT + 8, self.width - RIGHT, linear=linear)
        self.y = {node: TOP + HALF + lane * ROW for lane, node in enumerate(choice.nodes)}
        self.bottom = TOP + HALF + max(len(choice.nodes) - 1, 0) * ROW + HALF + 4
        #: The y coordinate of the picture's lower edge. It increases when the legend is drawn.
        self.height = self.bottom + (64 if choice.left_out else 24)
        #: The space that each label takes: left, top, right and bottom.
        self.boxes: list[tuple[float, float, float, float]] = []
        #: The keys in `LEGEND` of the symbols that were drawn.
        self.symbols = {"stretched"} if self.axis.is_stretched else set[str]()
        #: The number of marks that were drawn, by process and by rounded position.
        self.marks = Counter[tuple[int, int]]()
        shapes = Counter(shape_of(item) for item in (*choice.drawn, *choice.left_out))
        total = sum(shapes.values())
        #: The `shape_of` keys of frequent messages, such as heartbeats, which are drawn in a lighter style.
        self.beats = {
            shape for shape, count in shapes.items() if count >= 12 and total > 60 and count * 8 > total
        }

    def times(self) -> set[float]:
        """Return the times of everything that is drawn."""
        choice = self.choice
        times = [choice.start, choice.end, None if choice.mark is None else choice.mark[1]]
        for item in choice.drawn:
            times += [item.at, item.sent, item.promised] if isinstance(item, Message) else [item.at]
        times += [moment.at for moment in choice.moments]
        times += [time for part in choice.parts for time in (part.start, part.end)]
        times += [time for band in choice.bands for time in (band.start, band.end)]
        return {self.clip(time) for time in times if time is not None}

    def clip(self, time: float) -> float:
        return min(max(time, self.choice.start), self.choice.end)

    def x(self, time: float) -> float:
        """Return the position of a time in seconds. A time outside of the picture is placed at its border."""
        return self.axis.position(self.clip(time) / NANOSECOND)

    def svg(self, *, alone: bool = False) -> str:
        """Return the whole picture. With `alone`, the picture sets its own text color and background."""
        # The order of these steps matters. Labels that are placed first get priority for space, and the
        # legend comes last, because it lists only the symbols that were drawn.
        behind = [*self.grid(), *self.draw_bands(), *self.draw_lives(), *self.draw_parts()]
        front = [*self.draw_moments(), *self.draw_mark()]
        labels = [*self.label_parts(), *self.label_bands()]
        middle = [self.item(item) for item in self.choice.drawn]
        names = [*self.label_messages()]
        below = [*self.strip(), *self.explain()]
        # The style of an inline picture applies to the whole page, so limit each rule to the CSS class `SCOPE`.
        style = (STYLE + ALONE if alone else STYLE).replace("&", f".{SCOPE}")
        count = len(self.choice.nodes)
        description = f"Space-time diagram of {count} process{'' if count == 1 else 'es'}"
        head = (
            f'<svg xmlns="http://www.w3.org/2000/svg" class="{SCOPE}" role="img" aria-label="{description}" '
            f'width="{self.width}" height="{self.height}" viewBox="0 0 {self.width} {self.height}"><style>{style}</style>'
        )
        # In SVG, later elements cover earlier ones.
        parts = (*behind, *middle, *front, *names, *labels, *below)
        return "\n".join((head, *parts, "</svg>"))

    # --- Time and processes ---

    def grid(self) -> Iterator[str]:
        ticks = self.axis.ticks(66)
        base, labels = self.axis.labels(ticks)
        y = self.bottom
        if not self.choice.nodes:
            yield text(LEFT, TOP + 8, "no process and nothing that happened", "q")
        for tick, label in zip(ticks, labels, strict=True):
            x = self.axis.position(tick)
            yield f'<path class="g" d="M{x:.1f} {TOP - 2}V{y:.1f}"/>'
            yield text(x, y + 12, label, "q", anchor="middle")
        yield text(4, y + 12, base, "q") if base else ""
        for node, row in self.y.items():
            yield text(6, row + 4, f"n{node}", "n")

    def draw_lives(self) -> Iterator[str]:
        for node, spans in self.choice.lives.items():
            for since, till in spans:
                yield f'<path class="l" d="M{self.x(since):.1f} {self.y[node]}H{self.x(till):.1f}"/>'

    def draw_parts(self) -> Iterator[str]:
        for part in self.choice.parts:
            kind = "f" if part.leads else "k" if part.is_candidate else ""
            if kind:
                self.symbols.add("leader" if part.leads else "candidate")
            if part.term:
                self.symbols.add("term")
            title = f"n{part.node}: {part.role} in term {part.term}, {format_span(part.start, part.end)}"
            line = f"M{self.x(part.start):.1f} {self.y[part.node]}H{self.x(part.end):.1f}"
            yield titled(title, f'<path class="p {kind} c{part.term % COLOURS}" d="{line}"/>')

    def label_parts(self) -> Iterator[str]:
        last_term: dict[int, int] = {}
        # Place the leaders' labels first, so that they get priority for space.
        for part in sorted(self.choice.parts, key=lambda part: (not part.leads, part.start)):
            words = f"term {part.term}"
            if part.leads:
                words = f"leads {words}"
            elif part.is_candidate:
                words = f"{'pre-' if part.role.startswith('Pre') else ''}candidate, {words}"
            elif part.role != "Follower":
                words = f"{part.role}, {words}"
            elif part.term in {0, last_term.get(part.node)}:
                words = ""
            last_term[part.node] = part.term
            room = self.x(part.end) - self.x(part.start)
            if words and (part.leads or part.is_candidate or room > measure(words)):
                yield self.put(self.x(part.start) + 2, self.y[part.node] - 7, words)

    # --- Faults ---

    def draw_bands(self) -> Iterator[str]:
        for band in self.choice.bands:
            # Make the band at least two pixels wide, so that a short fault is visible.
            x = self.x(band.start)
            to = max(self.x(band.end), self.x(band.start) + 2)
            title = f"{band.label}, {format_span(band.start, band.end)}"
            self.symbols.add(band.kind if band.kind in {"Heal", "Pause"} else "fault")
            if band.kind == "Pause":
                for node in sorted(band.nodes):
                    yield titled(title, f'<path class="z" d="M{x:.1f} {self.y[node]}H{to:.1f}"/>')
            elif band.kind == "Heal":
                for top, bottom in self.runs(band):
                    yield titled(title, f'<path class="h" d="M{x:.1f} {top}V{bottom}"/>')
            else:
                for top, bottom in self.runs(band):
                    box = f'x="{x:.1f}" y="{top}" width="{to - x:.1f}" height="{bottom - top}"'
                    yield titled(title, f'<rect class="o" {box}/>')

    def runs(self, band: Band) -> Iterator[tuple[int, int]]:
        """Yield the top and the bottom of each group of adjacent processes that a fault affects."""
        for is_affected, nodes in groupby(self.choice.nodes, key=lambda node: node in band.nodes):
            if is_affected:
                rows = [self.y[node] for node in nodes]
                yield rows[0] - HALF, rows[-1] + HALF

    def label_bands(self) -> Iterator[str]:
        for band in self.choice.bands:
            for top, _ in self.runs(band):
                if label := self.put(max(self.x(band.start) + 3, LEFT + 4), top + 9, band.label):
                    yield label
                    break

    def draw_moments(self) -> Iterator[str]:
        for moment in self.choice.moments:
            x = self.x(moment.at)
            y = self.y[moment.node]
            if moment.kind == "start":
                self.symbols.add("start")
                shape = f'<circle class="r" cx="{x:.1f}" cy="{y}" r="4.5"/>'
            else:
                self.symbols.add("crash")
                shape = f'<path class="e {moment.kind.split()[0]}" d="{cross(x, y, 6)}"/>'
            yield titled(f"n{moment.node} {moment.verb} at {format_time(moment.at)} {moment.words}", shape)
            yield self.put(x + 7, y + 15, moment.verb)

    def draw_mark(self) -> Iterator[str]:
        if self.choice.mark is None:
            return
        step, at, node, words = self.choice.mark
        x = self.x(at)
        # The text runs towards the middle, so that it stays inside the picture.
        is_right = x > self.width / 2
        anchor = "end" if is_right else "start"
        gap = -4 if is_right else 4
        yield "<g>"
        yield f"<title>{clean(f'step {step}, {format_time(at)}: {words}')}</title>"
        yield f'<path class="j" d="M{x:.1f} 16V{self.bottom}"/>'
        yield text(x + gap, 14, short(words, int(self.width / 7)), "b1", anchor=anchor)
        if node in self.y:
            yield f'<circle class="j" cx="{x:.1f}" cy="{self.y[node]}" r="11"/>'
        yield "</g>"

    # --- Events ---

    def item(self, item: Message | Mark) -> str:
        if isinstance(item, Mark):
            return self.mark(item)
        return self.own(item) if item.sender == item.receiver else self.arrow(item)

    def arrow(self, message: Message) -> str:
        start = self.choice.start
        end = self.choice.end
        x, y, to, down = self.ends(message)
        duration = message.arrived - message.sent
        # Cut the arrow at the borders of the picture.
        if message.sent < start and duration > 0:
            y += (down - y) * (start - message.sent) / duration
        if message.arrived > end and duration > 0:
            down = y + (down - y) * (end - message.sent) / duration
        elif message.fate == "under way":
            down = y + (down - y) * 0.6
        if message.fate == "lost":
            self.symbols.add("lost")
            kind = "m x"
            extra = f'<path class="y" d="{cross(to, down, 3.5)}"/>'
        elif message.arrived > end or message.fate == "under way":
            self.symbols.add("under way")
            kind = "m u"
            extra = ""
        else:
            self.symbols |= {"message", "again"} if message.again else {"message"}
            kind = "m d" if message.again else "m"
            extra = arrowhead(x, y, to, down)
        if message.promised is not None:
            self.symbols.add("promise")
            since = self.x(message.promised)
            extra += f'<path class="v" d="M{since:.1f} {y - 3:.1f}H{x:.1f}"/><path class="s" d="M{x - 2.5:.1f} {y - 2.5:.1f}h5v5h-5z"/>'
        line = f"M{x:.1f} {y:.1f}L{to:.1f} {down:.1f}"
        # The second line is wide and transparent. It makes the arrow easier to hover over for its tooltip.
        path = f'<path d="{line}"/>{extra}<path class="t" d="{line}"/>'
        return titled(self.title(message), path, kind + (" b" if shape_of(message) in self.beats else ""))

    def ends(self, message: Message) -> tuple[float, float, float, float]:
        """Return the x and y of the tail of a message's arrow, and those of its head."""
        x = self.x(message.sent)
        y = self.y[message.sender]
        down = self.y[message.receiver]
        if message.fate == "lost" and message.arrived == message.sent:
            # The network lost the message, so the arrow stops short of the receiver's line.
            rows = abs(down - y) / ROW
            return x, y, min(x + 5 + 2 * rows, self.width - 6), y + (down - y) * (rows - 0.36) / rows
        return x, y, self.x(message.arrived), down

    @staticmethod
    def title(message: Message) -> str:
        ends = f"n{message.sender} → n{message.receiver}"
        sent = f"sent {format_time(message.sent)}"
        if message.promised is not None:
            sent = f"promised {format_time(message.promised)}, {sent}"
        after = f", {format_duration(message.arrived - message.sent)} later"
        if message.fate == "received":
            sent += f"{after} received{' again' if message.again else ''}"
        elif message.fate == "lost":
            sent += f"{after if message.arrived > message.sent else ','} lost"
        else:
            sent += ", still under way"
        return f"{ends}: {message.words}\n{sent}" if message.words else f"{ends}\n{sent}"

    def own(self, message: Message) -> str:
        self.symbols.add("own")
        x = self.x(message.arrived)
        y = self.y[message.receiver]
        title = f"n{message.receiver} to itself: {message.words}\nat {format_time(message.arrived)}"
        path = f'<path d="M{x - 3:.1f} {y}c-6 -13 12 -13 6 0" style="fill:none"/>'
        return titled(title, path, "m o1 b" if shape_of(message) in self.beats else "m o1")

    def mark(self, mark: Mark) -> str:
        x = self.x(mark.at)
        y = self.y[mark.node]
        if mark.kind != "expire":
            # If marks share a position, stack up to three of them vertically, so that they do not overlap.
            y += 10 * min(self.marks[mark.node, round(x / 9)], 2)
            self.marks[mark.node, round(x / 9)] += 1
        if mark.kind == "request":
            verb = "asked"
            path = f"M{x:.1f} {y + 5}l-4 9h8z"
        elif mark.kind == "answer":
            verb = "answers"
            path = f"M{x:.1f} {y + 14}l-4 -9h8z"
        elif mark.kind == "notify":
            verb = "tells"
            path = f"M{x:.1f} {y + 5}l4 4.5l-4 4.5l-4 -4.5z"
        else:
            verb = "alarm"
            path = f"M{x:.1f} {y - 6}a3.6 3.6 0 1 0 .01 0z"
        classes = "a i" if mark.kind in {"request", "answer"} else "a"
        self.symbols.add(mark.kind)
        title = f"n{mark.node} {verb}: {mark.words}\nat {format_time(mark.at)}"
        return titled(title, f'<path d="{path}"/>', classes)

    def label_messages(self) -> Iterator[str]:
        """Yield names beside arrows, as long as there is room. Rare names come first."""
        named = [item for item in self.choice.drawn if isinstance(item, Message) and item.words]
        messages = [message for message in named if message.sender != message.receiver]
        counts = Counter(message.name for message in messages)
        written = Counter[str]()
        for message in sorted(messages, key=lambda message: counts[message.name]):
            name = message.name
            # Limit how often each message name is written. After a few labels, readers recognize the arrow.
            most = 3 if shape_of(message) in self.beats else 16
            if written[name] < most and (label := self.label(message, name)):
                written[name] += 1
                yield label

    def label(self, message: Message, name: str) -> str:
        x, y, to, down = self.ends(message)
        parts = max(round(abs(down - y) / ROW), 1)
        # Place the label between the lines of two processes, as near to the middle of the arrow as space allows.
        for part in sorted(range(parts), key=lambda part: abs(part + 0.5 - parts / 2)):
            share = (part + 0.5) / parts
            at = x + (to - x) * share
            level = y + (down - y) * share + 4
            if element := self.put(at + 4, level, name) or self.put(at - 4 - measure(name), level, name):
                return element
        return ""

    # --- Below the process lines ---

    def strip(self) -> Iterator[str]:
        """Yield the strip that shows the times and the number of the events that are not drawn."""
        left_out = self.choice.left_out
        if not left_out:
            return
        base = self.bottom + 46
        size = max((self.axis.right - self.axis.left) / 120, 6.0)
        bars = Counter(int((self.x(item.at) - self.axis.left) / size) for item in left_out)
        for offset, count in sorted(bars.items()):
            # The height grows with the square root of the count, so that a bar for one event is visible beside a bar
            # for a hundred.
            x = self.axis.left + offset * size
            height = min(2 + 2.5 * sqrt(count), 22)
            bar = f'<rect class="bar" x="{x:.1f}" y="{base - height:.1f}" width="{size - 1:.1f}" height="{height:.1f}" data-count="{count}"/>'
            yield titled(f"{count} more here", bar)
        kinds = Counter(kind_of(item) for item in left_out).most_common(5)
        listed = ", ".join(f"{count} {kind}" for kind, count in kinds)
        others = len(left_out) - sum(count for _, count in kinds)
        listed += f", {others} other{'' if others == 1 else 's'}" if others else ""
        words = f"… {len(left_out)} more: {listed}"
        yield text(LEFT + 8, base + 12, short(words, int(self.width / 6)), "q left-out")

    def explain(self) -> Iterator[str]:
        """Yield a legend for the symbols that occur in the picture."""
        x = float(LEFT + 8)
        y = self.height + 8
        for words, size, sample in (entry for key, entry in LEGEND.items() if key in self.symbols):
            length = size + 6 + measure(words)
            if x + length > self.width - 8 and x > LEFT + 8:
                x = LEFT + 8
                y += 18
            if sample:
                yield f'<g transform="translate({x:.1f} {y:.1f})">{sample}</g>'
            yield text(x + size + (6 if size else 0), y + 3.5, words, "q")
            x += length + 16
        self.height = y + 14

    def put(self, x: float, y: float, words: str) -> str:
        """Return a label, or an empty text if it would cover another label."""
        x = min(x, self.width - 4 - measure(words))
        left = x - 2
        top = y - 8
        right = x + measure(words) + 2
        bottom = y + 1.5
        if left < LEFT - 6 or any(
            left < east and west < right and top < south and north < bottom
            for west, north, east, south in self.boxes
        ):
            return ""
        self.boxes.append((left, top, right, bottom))
        return text(x, y, words, "w")


#: The entries of the legend, in order: the words, the width of the sample symbol, and the symbol.
LEGEND = {
    "message": ("message", 24, '<g class="m"><path d="M0 0H20"/><path d="M24 0l-7 -3v6z"/></g>'),
    "lost": (
        "lost",
        24,
        '<g class="m x"><path d="M0 0H18"/><path class="y" d="M15.5 -3l6 6M15.5 3l6 -6"/></g>',
    ),
    "again": (
        "the same again",
        24,
        '<g class="m d"><path d="M0 0H20"/><path class="s" d="M24 0l-7 -3v6z"/></g>',
    ),
    "under way": ("still under way", 24, '<g class="m u"><path d="M0 0H24"/></g>'),
    "promise": (
        "promise: waits for the disk",
        30,
        '<g class="m"><path class="v" d="M0 0H9"/><path d="M6.5 -2.5h5v5h-5zM9 0H26"/><path d="M30 0l-7 -3v6z"/></g>',
    ),
    "own": ("promise to itself", 10, '<g class="m"><path d="M3 4c-6 -13 12 -13 6 0" style="fill:none"/></g>'),
    "leader": ("leader", 22, '<path class="p f" stroke="currentColor" d="M0 0H22"/>'),
    "candidate": ("candidate", 22, '<path class="p k" stroke="currentColor" d="M0 0H22"/>'),
    "term": (
        "colour: the term",
        24,
        '<path class="p c0" d="M0 0H8"/><path class="p c1" d="M8 0H16"/><path class="p c2" d="M16 0H24"/>',
    ),
    "crash": ("crash", 12, '<path class="e" d="M2 -5l10 10M2 5l10 -10"/>'),
    "start": ("starts again", 10, '<circle class="r" cx="6" cy="0" r="4.5"/>'),
    "Pause": ("paused", 20, '<path class="z" d="M0 0H20"/>'),
    "fault": ("something is broken", 20, '<rect class="o" x="0" y="-7" width="20" height="14"/>'),
    "Heal": ("healed for good", 8, '<path class="h" d="M4 -8V8"/>'),
    "request": ("request", 10, '<g class="a i"><path d="M5 -4l-4 9h8z"/></g>'),
    "answer": ("answer", 10, '<g class="a i"><path d="M5 5l-4 -9h8z"/></g>'),
    "notify": ("event", 10, '<g class="a"><path d="M5 -4.5l4 4.5l-4 4.5l-4 -4.5z"/></g>'),
    "expire": ("alarm", 10, '<g class="a"><path d="M5 -3.6a3.6 3.6 0 1 0 .01 0z"/></g>'),
    "stretched": ("time is stretched where much happens", 0, ""),
}


def kind_of(item: Message | Mark) -> str:
    if isinstance(item, Mark):
        if item.kind == "expire":
            return "alarms"
        if item.kind == "notify":
            return "events"
        return f"{item.kind}s"
    lost = "lost " if item.fate == "lost" else ""
    return lost + (item.name if item.words else "messages")


def titled(title: str, inside: str, kind: str = "") -> str:
    attribute = f' class="{kind}"' if kind else ""
    return f"<g{attribute}><title>{clean(title)}</title>{inside}</g>"


def text(x: float, y: float, words: str, kind: str, anchor: str = "") -> str:
    where = f' text-anchor="{anchor}"' if anchor else ""
    return f'<text class="{kind}" x="{x:.1f}" y="{y:.1f}"{where}>{clean(words)}</text>'


def clean(words: str) -> str:
    """Return text for XML: escaped, and without characters that XML does not allow."""
    return escape(FORBIDDEN.sub("�", short(words, 2_000)))


def measure(words: str) -> float:
    """Estimate the width of a label. The font is unknown, except for its size of 10 pixels."""
    return 10 * sum(1.0 if east_asian_width(letter) in "WF" else 0.62 for letter in words)


def cross(x: float, y: float, size: float) -> str:
    return f"M{x - size:.1f} {y - size:.1f}l{2 * size:g} {2 * size:g}M{x - size:.1f} {y + size:.1f}l{2 * size:g} -{2 * size:g}"


def arrowhead(x: float, y: float, to: float, down: float) -> str:
    """Return the head of an arrow."""
    # An arrow that is clipped at the border may have a length of zero.
    length = hypot(to - x, down - y) or 1.0
    east = (to - x) / length
    south = (down - y) / length
    back = 7.0
    side = 2.9
    left = (to - back * east - side * south, down - back * south + side * east)
    right = (to - back * east + side * south, down - back * south - side * east)
    return f'<path class="s" d="M{to:.1f} {down:.1f}L{left[0]:.1f} {left[1]:.1f} {right[0]:.1f} {right[1]:.1f}z"/>'


def format_time(at: float) -> str:
    return f"{at:.9f}".rstrip("0").rstrip(".") + " s"


def format_duration(seconds: float) -> str:
    for unit, name in ((1.0, "s"), (1e-3, "ms"), (1e-6, "µs")):
        if seconds >= unit:
            return f"{seconds / unit:.4g} {name}"
    return f"{seconds * 1e9:.0f} ns"


def format_span(start: float, end: float) -> str:
    return f"{format_time(start)} to {format_time(end)}"
