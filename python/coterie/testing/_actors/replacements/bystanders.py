"""Finds the threads and asyncio tasks from before a test, and the variables that their code can reach."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from coterie._base.inspection.bytecode import global_names
from coterie._base.inspection.frames import callers
from coterie.testing._actors.simulator.events import origin_of
from coterie.testing._actors.simulator.objects import attribute_of, contents_of, is_a, is_users

_OBJECTS_MAX = 10_000


class Bystander(NamedTuple):
    """A real thread or asyncio task that runs the user's code."""

    name: str
    frames: list[FrameType]
    #: The id of the thread whose event loop runs it, if it is a task.
    loop_thread: int | None = None


def other_stacks() -> dict[threading.Thread, list[FrameType]]:
    """Return the stack of each other thread that is not Coterie's."""
    frames = sys._current_frames()  # noqa: SLF001 - documented, despite its name
    threads = (it for it in threading.enumerate() if not it.name.startswith("coterie"))
    return {
        it: [*callers(frames.get(it.ident or 0))] for it in threads if it is not threading.current_thread()
    }


def bystanders() -> Iterator[Bystander]:
    """Yield what runs beside the calling thread. Call it between two runs."""
    for thread, stack in other_stacks().items():
        if frames := _of_user(stack):
            yield Bystander(f"the real thread {thread.name!r}", frames)
        owners = (frame.f_locals.get("self") for frame in stack if frame.f_code.co_name == "run_forever")
        for loop in [owner for owner in owners if isinstance(owner, asyncio.AbstractEventLoop)][:1]:
            for task in asyncio.all_tasks(loop):
                if frames := _of_user(_frames_of(task.get_coro())):
                    yield Bystander(
                        f"the real asyncio task {frames[0].f_code.co_name}()", frames, thread.ident
                    )


def has_real_portal() -> bool:
    """Return whether another thread serves a `TestClient`, or any other portal of AnyIO."""
    return any(
        frame.f_code.co_name == "run_blocking_portal" for stack in other_stacks().values() for frame in stack
    )


def _of_user(frames: Iterable[FrameType]) -> list[FrameType]:
    return [frame for frame in frames if origin_of(frame) == "user"]


def _frames_of(awaited: Any) -> Iterator[FrameType]:
    while frame := getattr(awaited, "cr_frame", None):
        yield frame
        awaited = awaited.cr_await


def reach_of(frames: Iterable[FrameType]) -> dict[int, object]:
    """Return, by their ids, the objects that the user's code in some frames can get at."""
    pending: list[Any] = []
    for frame in _of_user(frames):
        pending += [*frame.f_locals.values(), *_named_by(frame.f_code, frame.f_globals)]
    reached: dict[int, object] = {}
    while pending and len(reached) < _OBJECTS_MAX:
        value = pending.pop()
        if id(value) in reached or is_a(value, ModuleType):
            continue
        reached[id(value)] = value
        pending += (item for _, _, item in contents_of(value))
        if is_a(value, FunctionType) and is_users(value):
            pending += _named_by(value.__code__, value.__globals__)
    return reached


def _named_by(code: CodeType, variables: dict[str, Any]) -> list[object]:
    names = global_names(code)
    values = [variables[name] for name in names if name in variables]
    modules = [value for value in values if is_a(value, ModuleType) and is_users(value)]
    return [*values, *(attribute_of(module, name) for module in modules for name in names)]
