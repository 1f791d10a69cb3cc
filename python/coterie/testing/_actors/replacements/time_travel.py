"""Keeps time-machine from crashing the interpreter.

Before 2.19, it looks up the clocks when a travel starts, and writes into them as compiled functions. During a test they
are Coterie's objects. Up to 2.17 it does that only once, so a first travel with the real clocks is enough.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import time

from coterie._base.borrowed import release_of
from coterie.testing._actors.replacements.patches import lifted
from coterie.testing._actors.simulator.simulation import monitor, really
from coterie.testing._runner import UnfitTestError

_REFUSED = (2, 18)


def guarded() -> contextlib.AbstractContextManager[None]:
    """Check each travel that starts during a ``with`` block."""
    if not _version() or release_of(_version()) > _REFUSED:
        return contextlib.nullcontext()
    action = _refuse if release_of(_version()) == _REFUSED else _travel_once
    return monitor.intercepting(sys.modules["time_machine"].travel.start.__code__, action)


@functools.cache
def _version() -> str:
    from importlib import metadata  # it loads slowly

    try:
        return metadata.version("time-machine")
    except metadata.PackageNotFoundError:
        return ""


def _refuse() -> None:
    if not sys.modules["time_machine"].escape_hatch.is_travelling():
        raise UnfitTestError(
            f"time-machine {_version()} would crash the interpreter if it traveled in a simulation: "
            "install time-machine 2.19 or later"
        )


@functools.cache
def _travel_once() -> None:
    with really(), lifted(), sys.modules["time_machine"].travel(time.time()):
        pass
