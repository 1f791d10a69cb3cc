"""Delays Ctrl-C during changes that must not be left half done."""

from __future__ import annotations

# `_signal` is used because the wrappers in `signal` try to convert each handler to an enum, which takes five times as
# long as the call itself.
import _signal as signal  # type: ignore[import-not-found]
import threading
from collections.abc import Callable


class Uninterrupted:
    """Delays Ctrl-C until the end of a ``with`` block. Only the main thread can be interrupted at all."""

    def __enter__(self) -> None:
        self._received: tuple[object, ...] | None = None
        self._handler: Callable[..., object] | None = None
        is_main = threading.current_thread() is threading.main_thread()
        # Only a callable handler can raise an exception in Python code. Leave others, such as `SIG_DFL`, alone.
        if is_main and callable(signal.getsignal(signal.SIGINT)):
            self._handler = signal.signal(signal.SIGINT, self._record)

    def _record(self, *signal_and_frame: object) -> None:
        self._received = signal_and_frame

    def __exit__(self, *_: object) -> None:
        if self._handler is not None:
            signal.signal(signal.SIGINT, self._handler)
            if self._received is not None:
                self._handler(*self._received)


class FirstInterruptDelayed(Uninterrupted):
    """Delays one Ctrl-C, and lets a second one through. This is for blocks that wait for a server."""

    def _record(self, *signal_and_frame: object) -> None:
        if self._received is None:
            self._received = signal_and_frame
        elif self._handler is not None:
            self._received = None
            self._handler(*signal_and_frame)
