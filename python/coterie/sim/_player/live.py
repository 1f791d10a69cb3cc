"""The live player: each click changes the script of a run, which is then simulated again from its start.

So a click can change the past, and the code that the player shows replays exactly what it shows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from importlib import resources
from typing import Any

from coterie.exceptions import ConfigError
from coterie.sim._faults import Bridge, Drop, Fault, Faults, Links, OneWay, Partition
from coterie.sim._player.player import Player, data_of, script

#: How far the simulation runs beyond a click, in seconds.
AHEAD = 2.0

#: The time, the name of a method such as "crash", and its arguments.
TimedCall = tuple[float, str, tuple[object, ...]]


@dataclass(frozen=True, slots=True)
class LivePlan:
    """What happens to the members in a run."""

    faults: Faults
    #: In the order of their times.
    calls: tuple[TimedCall, ...]
    seconds: float


class Session:
    """The plan of a live player, with the earlier plans for "Undo".

    `run` simulates a plan, and returns its player and the code that replays it. `request` turns a typed text into a
    request for a member.
    """

    def __init__(
        self,
        plan: LivePlan,
        run: Callable[[LivePlan], tuple[Player, str]],
        request: Callable[[int, str], object],
    ) -> None:
        self._plans = [plan]
        self._run = run
        self._request = request
        self.player, self.code = run(plan)

    def click(self, action: Mapping[str, Any]) -> None:
        """Carry out an action from the browser. After an error, the plan is unchanged."""
        if action["verb"] == "undo":
            plans = self._plans[:-1] or self._plans
        else:
            plans = [*self._plans, self._changed(self._plans[-1], action)]
        self.player, self.code = self._run(plans[-1])
        self._plans = plans

    def _changed(self, plan: LivePlan, action: Mapping[str, Any]) -> LivePlan:
        verb = action["verb"]
        if verb == "longer":
            return replace(plan, seconds=round(plan.seconds + AHEAD, 6))
        # The action follows the event that is shown, at a time with few digits.
        at = round((math.floor(action["at"] * 1e6 + 1e-4) + 1) / 1e6, 6)
        plan = replace(plan, seconds=max(plan.seconds, round(at + AHEAD, 1)))
        node = action["member"] + 1
        other = action.get("other", 0) + 1
        if verb == "cut":
            return replace(plan, faults=Faults([*plan.faults, Bridge((node,), (other,), start=at)]))
        if verb == "heal":
            return replace(plan, faults=Faults(_healed(fault, node, other, at) for fault in plan.faults))
        if verb == "drop":
            # The fault covers only the nanosecond in which the message enters the network.
            drop = Drop(1.0, Links(node, other), start=round(action["at"] - 1e-9, 9), length=2e-9)
            return replace(plan, faults=Faults([*plan.faults, drop]))
        arguments = (node, self._request(node, action["value"])) if verb == "request" else (node,)
        calls = sorted([*plan.calls, (at, verb, arguments)], key=lambda call: call[0])
        return replace(plan, calls=tuple(calls))


def _healed(fault: Fault, one: int, other: int, at: float) -> Fault:
    """Return the fault, which ends at `at` if it cuts the link between two members at that time."""
    links = [(one, other), (other, one)]
    match fault:
        case Partition(side):
            cuts = (one in side) != (other in side)
        case Bridge(left, right):
            cuts = any(sender in left and receiver in right for sender, receiver in links)
        case OneWay(senders, receivers):
            cuts = any(a in (senders or [a]) and b in (receivers or [b]) for a, b in links)
        case _:
            cuts = False
    is_active = fault.start <= at < fault.start + fault.length
    return replace(fault, length=round(at - fault.start, 9)) if cuts and is_active else fault


def widget(session: Session, at: float, verbs: Mapping[str, str], example: str) -> Any:
    """Return a widget that starts at the time `at`.

    `verbs` has the label of each button that a member gets, and `example` is the first value for requests.
    """
    try:
        import anywidget  # an extra
        import traitlets  # anywidget needs it
    except ImportError as error:
        raise ConfigError("a live player needs anywidget: pip install 'coterie[live]'") from error

    class LivePlayer(anywidget.AnyWidget):  # type: ignore[misc]
        """A player whose clicks change the run. `code` replays the run, and `player` is its recording."""

        _esm = f"{script()}\n{resources.files('coterie.sim._player').joinpath('live.js').read_text('utf-8')}"
        _verbs = traitlets.Dict(dict(verbs)).tag(sync=True)
        _example = traitlets.Unicode(example).tag(sync=True)
        _run = traitlets.Dict().tag(sync=True)
        code = property(lambda _: session.code)
        player = property(lambda _: session.player)

        def _show(self, at: float, error: str = "", *, plays: bool = False) -> None:
            run = {"data": data_of(session.player), "code": session.code, "error": error}
            self._run = run | {"at": at, "plays": plays}

        def _click(self, _widget: object, action: Mapping[str, Any], _buffers: object) -> None:
            try:
                session.click(action)
            except Exception as error:  # noqa: BLE001 - a notebook shows no error of a widget's callback
                self._show(action["at"], f"{type(error).__name__}: {error}")
            else:
                self._show(action["at"], plays=action["verb"] != "undo")

        def __repr__(self) -> str:
            return f"<LivePlayer of {session.player!r}>"

    live = LivePlayer()
    live._show(at)  # noqa: SLF001 - this function's class
    live.on_msg(live._click)  # noqa: SLF001 - this function's class
    return live
