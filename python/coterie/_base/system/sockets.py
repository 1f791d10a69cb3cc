"""Sockets: the options of servers, and asking whether a socket is readable, with or without an event loop."""

from __future__ import annotations

import select
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import socket
    from asyncio import AbstractEventLoop
    from collections.abc import Callable

#: Whether a server needs `SO_REUSEADDR` to listen on a port that has connections in `TIME_WAIT`. Windows allows that
#: anyway, and there the option lets two servers share a port.
NEEDS_ADDRESS_REUSE = sys.platform != "win32"

if sys.platform == "win32":
    import contextlib
    import socket
    import threading
    import weakref

    def is_readable(connection: socket.socket) -> bool:
        """Return whether a socket has data, or its peer has closed it."""
        return bool(select.select([connection], [], [], 0)[0])

    def add_reader(loop: AbstractEventLoop, descriptor: int, callback: Callable[[], object]) -> None:
        """Like `loop.add_reader`, which the default event loop of Windows lacks."""
        try:
            loop.add_reader(descriptor, callback)
        except NotImplementedError:
            _readers[descriptor] = _Reader(loop, descriptor, callback)

    def remove_reader(loop: AbstractEventLoop, descriptor: int) -> None:
        """Like `loop.remove_reader`."""
        if (reader := _readers.get(descriptor)) is not None:
            reader.stop()
        else:
            loop.remove_reader(descriptor)

    # Seconds after which a reader's thread notices that it was stopped, or that its loop was closed.
    _CHECK_INTERVAL = 0.5

    class _Reader:
        """A thread that waits for a socket, and has an event loop call back while the socket is readable."""

        def __init__(self, loop: AbstractEventLoop, descriptor: int, callback: Callable[[], object]) -> None:
            self._loop = weakref.ref(loop)
            self._descriptor = descriptor
            self._callback = callback
            self._is_stopped = False
            self._has_called = threading.Event()
            threading.Thread(target=self._run, name="coterie-reader", daemon=True).start()

        def stop(self) -> None:
            self._is_stopped = True

        def _is_wanted(self) -> bool:
            loop = self._loop()
            return not self._is_stopped and loop is not None and not loop.is_closed()

        def _run(self) -> None:
            # The callback keeps the socket open, so its number is ours until this thread ends.
            try:
                while self._is_wanted():
                    if select.select([self._descriptor], [], [], _CHECK_INTERVAL)[0]:
                        self._call_in_loop()
            finally:
                _readers.pop(self._descriptor, None)

        def _call_in_loop(self) -> None:
            """Return when the callback has run. Until then the socket stays readable."""
            self._has_called.clear()
            if (loop := self._loop()) is not None:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(self._call)
            while self._is_wanted() and not self._has_called.wait(_CHECK_INTERVAL):
                pass

        def _call(self) -> None:
            try:
                if not self._is_stopped:
                    self._callback()
            finally:
                self._has_called.set()

    _readers: dict[int, _Reader] = {}

else:

    def is_readable(connection: socket.socket) -> bool:
        """Return whether a socket has data, or its peer has closed it."""
        # `select.select` would refuse descriptors above 1,023.
        poller = select.poll()
        poller.register(connection, select.POLLIN)
        return bool(poller.poll(0))

    def add_reader(loop: AbstractEventLoop, descriptor: int, callback: Callable[[], object]) -> None:
        """Like `loop.add_reader`."""
        loop.add_reader(descriptor, callback)

    def remove_reader(loop: AbstractEventLoop, descriptor: int) -> None:
        """Like `loop.remove_reader`."""
        loop.remove_reader(descriptor)
