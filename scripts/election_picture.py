"""Write docs/pictures/election.svg, an animation of a simulated Raft election for the README."""

import textwrap
from html import escape
from pathlib import Path

from coterie import raft, sim
from coterie.sim._player.members import WorldNarrator
from coterie.sim._player.reading import events_of
from coterie.sim._player.recording import Message, PlayerEvent, State

PICTURE = Path(__file__).parents[1] / "docs/pictures/election.svg"
POINTS = {"n1": 260 + 62j, "n2": 400 + 190j, "n3": 120 + 190j}
COLORS = ["#c6ccd3", "#9ad2f2", "#f5c866", "#7fd1b9"]
SECONDS_PER_EVENT = 1.8


def election() -> list[PlayerEvent]:
    """Return the events of two elections with the first leader's crash between them."""
    world = sim.World(lambda id: raft.Node(id, pre_vote=False), members=3, seed=7, record=True)
    world.run(seconds=0.5)
    world.crash(world.leader or 0)
    world.run(seconds=1)
    events = events_of(world.trace, WorldNarrator(list(POINTS), {}), world.now)[:-1]
    changes = [event for event in events if event.importance != "routine" and (event.states or event.lost)]
    return [event for event in changes if "commits" not in event.sentence]


def during(first: int, end: int, count: int, content: str) -> str:
    """Return content that is visible from one event until another."""
    times = f'keyTimes="0;{first / count:.4f};{end / count:.4f}" dur="{count * SECONDS_PER_EVENT:g}s"'
    show = f'<animate attributeName="opacity" values="0;1;0" {times} calcMode="discrete" repeatCount="indefinite"/>'
    return f'<g opacity="{int(first == 0)}">{show}{content}</g>'


def member(name: str, state: State) -> str:
    point = POINTS[name]
    fill = COLORS[state.color or 0]
    outline = {"leader": 'stroke-width="4"', "candidate": 'stroke-width="2" stroke-dasharray="5 3"'}.get(
        state.role, ""
    )
    caption = f"{state.role}, term {state.facts['term']}"
    if state.status == "down":
        fill = "white"
        outline = 'stroke-dasharray="2 4"'
        caption = "down"
    return (
        f'<g transform="translate({point.real:g} {point.imag:g})"><circle r="24" fill="{fill}" stroke="#222" {outline}/>'
        f'<text y="5" font-weight="bold">{name}</text><text y="{-34 if name == "n1" else 44}">{caption}</text></g>'
    )


def flight(message: Message, first: int, end: int, count: int, *, lost: bool) -> str:
    way = POINTS[message.receiver] - POINTS[message.sender]
    step = way / abs(way)
    start = POINTS[message.sender] + step * (34 + 8j)
    stop = start + (way - step * 68) * (0.5 if lost else 1)
    places = ";".join(f"{point.real:.0f} {point.imag:.0f}" for point in (start, start, stop, stop))
    times = f'keyTimes="0;{first / count:.4f};{end / count:.4f};1" dur="{count * SECONDS_PER_EVENT:g}s"'
    move = f'<animateTransform attributeName="transform" type="translate" values="{places}" {times} repeatCount="indefinite"/>'
    return during(first, end, count, f'<g>{move}<circle r="6" fill="#0072b2"/></g>')


def picture() -> str:
    events = election()
    count = len(events) + 1  # the last state stays for a moment
    corners = " ".join(f"{point.real:g},{point.imag:g}" for point in POINTS.values())
    parts = [
        '<rect width="520" height="300" rx="8" fill="white"/>',
        f'<polygon points="{corners}" fill="none" stroke="#ddd"/>',
    ]
    for name in POINTS:
        changes = [index for index, event in enumerate(events) if name in event.states]
        for first, end in zip(changes, [*changes[1:], count], strict=True):
            parts.append(during(first, end, count, member(name, events[first].states[name])))
    leaves = {message: index for index, event in enumerate(events) for message in event.sends}
    for index, event in enumerate(events):
        for message in [*event.lost, event.arrives]:
            if message in leaves:
                parts.append(flight(message, leaves[message], index, count, lost=message in event.lost))  # noqa: PERF401 - too long for one expression
        lines = textwrap.wrap(event.sentence, 62)
        text = "".join(
            f'<text x="260" y="{266 + 18 * row}">{escape(line)}</text>' for row, line in enumerate(lines)
        )
        parts.append(during(index, index + 1 if event is not events[-1] else count, count, text))
    style = 'font-family="sans-serif" font-size="14" text-anchor="middle" fill="#222"'
    start = f'<svg xmlns="http://www.w3.org/2000/svg" width="520" height="300" viewBox="0 0 520 300" {style}>'
    return "\n".join(
        [
            start,
            "<title>A Raft election, the leader's crash, and a second election</title>",
            *parts,
            "</svg>\n",
        ]
    )


if __name__ == "__main__":
    PICTURE.write_text(picture(), encoding="utf-8")
