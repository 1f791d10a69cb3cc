"""Searches for fewer and simpler faults with which a test fails in the same way."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from coterie.testing._actors.simulator.plans import ActorFault

# About this many steps are spent on finding the place for one fault that replaces others.
_REPLACEMENT_STEPS = 5000


class Failed(NamedTuple):
    """A run that has failed."""

    #: The faults that have struck.
    faults: Sequence[ActorFault]
    #: The number of steps of each thread.
    steps: Mapping[str, int]


class _TimeIsUpError(Exception):
    pass


class Shrinker:
    """Shrinks one failure. `attempt` runs the test with some faults, and returns None unless it fails that way.

    `plain_steps` returns the number of steps of each thread in a run without faults.
    """

    def __init__(
        self,
        failed: Failed,
        attempt: Callable[[Sequence[ActorFault]], Failed | None],
        timeout: float,
        plain_steps: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        self.best = failed
        self.trials = 0
        #: Whether the search has come to its end before the timeout or Ctrl-C.
        self.is_exhausted = False
        self._attempt = attempt
        self._plain_steps = plain_steps
        self._tried: set[tuple[ActorFault, ...]] = {tuple(failed.faults)}
        self._end = time.monotonic() + timeout

    def run(self) -> None:
        """Improve `best` as long as possible."""
        with contextlib.suppress(_TimeIsUpError, KeyboardInterrupt):
            while any(map(self._fails, self._removals())) or any(map(self._fails, self._replacements())):
                pass
            self.is_exhausted = True

    def _fails(self, faults: Sequence[ActorFault]) -> bool:
        if (plan := tuple(faults)) in self._tried:
            return False
        if time.monotonic() > self._end:
            raise _TimeIsUpError
        self._tried.add(plan)
        self.trials += 1
        failed = self._attempt(plan)
        self.best = failed or self.best
        return failed is not None

    def _removals(self) -> Iterator[Sequence[ActorFault]]:
        """Yield the best faults without the switches, without the others, and without ever shorter slices."""
        faults = [*self.best.faults]
        yield []
        yield [fault for fault in faults if fault.kind != "switch"]
        yield [fault for fault in faults if fault.kind == "switch"]
        size = len(faults)
        while size > 1:
            size = (size + 1) // 2
            for start in range(0, len(faults), size):
                yield faults[:start] + faults[start + size :]

    def _replacements(self) -> Iterator[Sequence[ActorFault]]:
        """Yield plans in which one fault stands for several, or a crash or a switch for a fault of another kind."""
        faults, steps = self.best
        switches = [fault for fault in faults if fault.kind == "switch"]
        others = [fault for fault in faults if fault.kind != "switch"]
        for fault in others:
            yield [
                ActorFault("switch", it.thread, it.step, part=it.part) if it is fault else it for it in faults
            ]
        places = [(thread, step) for thread, count in steps.items() for step in range(1, count + 1)]
        # The steps near the present faults are the most promising.
        places.sort(
            key=lambda place: min(
                (abs(it.step - place[1]) for it in faults if it.thread == place[0]), default=5
            )
        )
        del places[_REPLACEMENT_STEPS // max(len(places), 40) :]
        if others and (len(faults) > 1 or others[0].kind != "crash"):
            yield from ([ActorFault("crash", *place)] for place in places)
        if len(faults) > 1:
            for fault in others:
                yield from ([replace(fault, thread=thread, step=step, part=0)] for thread, step in places)
        if len(switches) > 1:
            yield from ([*others, ActorFault("switch", *place)] for place in places)
        if len(crashes := [fault.step for fault in others if fault.kind == "crash"]) > 1:
            # Earlier crashes move the work to other threads, so the decisive place may exist only without them.
            plain = self._plain_steps()
            places = [(thread, step) for thread, count in plain.items() for step in range(1, count + 1)]
            places.sort(key=lambda place: abs(crashes[-1] - place[1]))
            del places[_REPLACEMENT_STEPS // max(len(places), 40) :]
            yield from ([ActorFault("crash", *place)] for place in places)
