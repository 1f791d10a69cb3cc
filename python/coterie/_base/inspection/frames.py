"""The frames of running code."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import FrameType


def callers(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def find_running_module() -> FrameType | None:
    """Return the frame of the innermost module or cell whose top-level code has led to this call."""
    frames = callers(sys._getframe(1))  # noqa: SLF001 - documented, despite its name
    return next((each for each in frames if each.f_code.co_name == "<module>"), None)
