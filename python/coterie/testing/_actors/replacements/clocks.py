"""Lets the clocks of `time` and `datetime` follow simulated time, in simulated threads.

The built-in functions themselves are replaced, so it does not matter who has stored one, or when. A replacement gets the
function's module or class before the arguments, and returns `NotImplemented` to let the original run.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import importlib.machinery
import importlib.util
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from coterie import _coterie
from coterie._base.system import files
from coterie.testing._actors.replacements import file_locks
from coterie.testing._actors.simulator.scheduler import SECOND
from coterie.testing._actors.simulator.simulation import current

# The monotonic clock when a simulation begins, in seconds.
_UPTIME = 1000


def _time_ns(_module: object = None) -> int:
    scheduler = current.simulation.scheduler
    return scheduler.epoch * SECOND + scheduler.now


def _monotonic_ns(_module: object) -> int:
    return _UPTIME * SECOND + current.simulation.scheduler.now


def _clock_gettime_ns(module: Any, clock: int, /) -> Any:
    read = {module.CLOCK_REALTIME: _time_ns, module.CLOCK_MONOTONIC: _monotonic_ns}.get(clock)
    return NotImplemented if read is None else read(module)


def _in_seconds(read: Callable[..., int], /, *args: object) -> object:
    nanoseconds = read(*args)
    return nanoseconds if nanoseconds is NotImplemented else nanoseconds / SECOND


def _time_for_date() -> float:
    current.simulation.reads_date = True
    return _time_ns() / SECOND


def _convert(name: str, module: object, seconds: float | None = None, /) -> object:
    return getattr(module, name)(_time_for_date()) if seconds is None else NotImplemented


def _asctime(_module: object, *moment: object) -> object:
    return NotImplemented if moment else time.asctime(time.localtime())


def _strftime(_module: object, pattern: str, /, *moment: object) -> object:
    return NotImplemented if moment else time.strftime(pattern, time.localtime())


def _sleep(_module: object, seconds: float, /) -> None:
    __tracebackhide__ = True
    if not seconds >= 0:
        raise ValueError("sleep length must be non-negative")
    thread: Any = current.thread
    current.simulation.sleep(thread, seconds)


def _now(cls: type[dt.datetime], /, tz: dt.tzinfo | None = None) -> dt.datetime:
    return cls.fromtimestamp(_time_for_date(), tz)


def _utcnow(cls: type[dt.datetime]) -> dt.datetime:
    return _now(cls, dt.UTC).replace(tzinfo=None)


def _today(cls: type[dt.date]) -> dt.date:
    return cls.fromtimestamp(_time_for_date())


def _replacements() -> Iterator[tuple[Any, Callable[..., object]]]:
    """Yield each built-in function with its replacement. A mock or freezegun may have taken the usual names."""
    spec = importlib.machinery.ModuleSpec("time", importlib.machinery.BuiltinImporter)  # type: ignore[arg-type]
    functions = vars(importlib.util.module_from_spec(spec))
    clocks: dict[str, Callable[..., int]] = {
        "time": _time_ns,
        "monotonic": _monotonic_ns,
        "perf_counter": _monotonic_ns,
        "clock_gettime": _clock_gettime_ns,
    }
    for name, read in clocks.items():
        if name in functions:
            yield functions[name], functools.partial(_in_seconds, read)
            yield functions[f"{name}_ns"], read
    for name in ("gmtime", "localtime", "ctime"):
        yield functions[name], functools.partial(_convert, name)
    yield from (
        (functions["asctime"], _asctime),
        (functions["strftime"], _strftime),
        (functions["sleep"], _sleep),
    )
    yield from ((flock, file_locks.before_flock) for flock in files.FLOCKS)
    datetime: Any = next(it for it in dt.datetime.__mro__ if it.__module__ == "datetime")
    yield from ((datetime.now, _now), (datetime.utcnow, _utcnow), (datetime.today, _today))


_REPLACEMENTS = [*_replacements()]


def _if_simulated(replacement: Callable[..., object], /, *args: object, **named: object) -> object:
    __tracebackhide__ = True
    return NotImplemented if current.thread is None else replacement(*args, **named)


def _is_traveling() -> bool:
    travels = sys.modules.get("time_machine")
    return travels is not None and travels.escape_hatch.is_travelling()


@contextlib.contextmanager
def installed() -> Iterator[None]:
    """Replace the functions during a ``with`` block. A travel of time-machine goes on setting the date."""
    was_traveling = _is_traveling()
    try:
        for slot, (function, replacement) in enumerate(_REPLACEMENTS):
            if not (was_traveling and replacement in (_now, _utcnow, _today)):
                _coterie.builtin_replace(slot, function, functools.partial(_if_simulated, replacement))
        yield
    finally:
        with contextlib.ExitStack() as travel:
            if _is_traveling() and not was_traveling:
                # It has saved our hooks as the originals, and would put them back at its end.
                patches = sys.modules["_time_machine"]
                patches.unpatch()
                travel.callback(patches.patch)
            for slot, (function, _) in enumerate(_REPLACEMENTS):
                _coterie.builtin_restore(slot, function)
