"""Delays Ctrl-C during changes that must not be left half done."""

from __future__ import annotations

# The functions of `signal` try to turn each handler into an enum, which takes five times as long as their work.
import _signal as signal  # type: ignore[import-not-found]
import threading
from typing import Any


class Uninterrupted:
    """Delays Ctrl-C until the end of a ``with`` block. Only the main thread can be interrupted at all."""

    def __enter__(self) -> None:
        self._came: tuple[Any, ...] | None = None
        self._handler: Any = None
        # A handler that is not callable (the default action, or none) raises nothing in Python code.
        if threading.current_thread() is threading.main_thread() and callable(
            signal.getsignal(signal.SIGINT)
        ):
            self._handler = signal.signal(signal.SIGINT, self._hear)

    def _hear(self, *signal_and_frame: Any) -> None:
        self._came = signal_and_frame

    def __exit__(self, *_: object) -> None:
        if self._handler is not None:
            signal.signal(signal.SIGINT, self._handler)
            if self._came is not None:
                self._handler(*self._came)
