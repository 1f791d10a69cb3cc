"""Forwards log records, warnings and printed text from worker processes to the process that made the pool.

A record is sent as one or several datagrams, which the pool's process puts together. So a worker that dies
while it sends a record leaves no partial record behind, and no lock taken.
"""

from __future__ import annotations

import contextlib
import errno
import importlib.util
import io
import itertools
import os
import pickle
import socket
import struct
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec
from multiprocessing import reduction
from types import ModuleType
from typing import TYPE_CHECKING, Any

from coterie._coterie import PoolListener
from coterie._pool import initialized

if TYPE_CHECKING:
    # Imported only when something is logged: the import takes longer than starting a worker.
    import logging

# Printed text is forwarded in pieces of at most this many characters.
_TEXT_MAX = 1 << 14
_DATAGRAM_MAX = 1 << 16
# Header of each part of a record: the worker's process id, the record's number in that process, whether this
# is the last part.
_PART = struct.Struct("=II?")
_numbers = itertools.count()
# Socket type that preserves message boundaries. macOS has no SOCK_SEQPACKET, but its datagrams keep their
# order between two sockets of one machine.
_KIND = socket.SOCK_SEQPACKET if sys.platform == "linux" else socket.SOCK_DGRAM
# Seconds that a worker waits while the socket is full, and that a closing pool waits for a log handler to
# return.
_TIMEOUT = 1.0


# What a worker reports once it can work.
READY = b"R"


class Relay:
    """The receiving side, in the pool's process."""

    def __init__(self) -> None:
        self._ours, self.theirs = socket.socketpair(socket.AF_UNIX, _KIND)
        self._ours.setblocking(False)
        if _KIND == socket.SOCK_DGRAM:
            # By default macOS accepts no datagram longer than two kilobytes.
            self.theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _DATAGRAM_MAX)
            self._ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * _DATAGRAM_MAX)
        # Whether the standard streams are forwarded, as in notebooks.
        self.has_text = False
        # Held by the thread that handles records: the listener, or one that catches up.
        self._lock = threading.RLock()
        self._listener: PoolListener | None = None
        self._heard = 0
        self._parts: dict[tuple[int, int], list[bytes]] = {}

    def listen(self) -> None:
        """Start the thread that receives records."""
        self._listener = PoolListener(self._ours.fileno(), self._hear)

    def stop(self) -> None:
        """Handle all records that were sent so far, then close the sockets."""
        heard, is_told = -1, False
        while self._listener is not None:
            is_told = is_told or self._send_end_marker()
            # Wait as long as records are still being handled. Without any progress the handler may be
            # deadlocked, for instance on a lock that is taken, so give up.
            if self._listener.join(_TIMEOUT) or heard == self._heard:
                break
            heard = self._heard
        self.leave()

    def _send_end_marker(self) -> bool:
        """Send the end marker; return whether there was room for it.

        The marker is the end of file, and for datagram sockets, which have none, an empty datagram. Workers
        never send an empty datagram.
        """
        if _KIND == socket.SOCK_DGRAM and not _send(self.theirs, b"", socket.MSG_DONTWAIT):
            return False
        with contextlib.suppress(OSError):
            self.theirs.shutdown(socket.SHUT_RDWR)
        return True

    def leave(self) -> None:
        """Close the sockets."""
        self._ours.close()
        self.theirs.close()

    def catch_up(self) -> None:
        """Pass on the text that tasks have printed before the results that arrive now.

        A notebook shows it in the cell that runs, and loses it after the last one.
        """
        if self.has_text and self._lock.acquire(timeout=_TIMEOUT):
            try:
                self._receive()
            finally:
                self._lock.release()

    def _hear(self) -> bool:
        with self._lock:
            return self._receive()

    def _receive(self) -> bool:
        while True:
            try:
                said = self._ours.recv(_DATAGRAM_MAX)
            except BlockingIOError:
                return True
            except OSError:
                return False
            if not said:
                return False
            self._heard += 1
            process, number, is_last = _PART.unpack_from(said)
            # Long records come in parts, and the parts of several workers may be interleaved.
            parts = self._parts.setdefault((process, number), [])
            parts.append(said[_PART.size :])
            if not is_last:
                continue
            del self._parts[process, number]
            try:
                kind, *rest = pickle.loads(b"".join(parts))
                if kind == "log":
                    _handle(*rest)
                elif kind == "print":
                    _print(*rest)
                else:
                    warnings.showwarning(*rest)
            except Exception:  # noqa: BLE001 - a handler's error is its author's, as in a thread
                sys.excepthook(*sys.exc_info())


def _handle(fields: dict[str, Any]) -> None:
    import logging  # noqa: PLC0415 - see TYPE_CHECKING

    record = logging.makeLogRecord(fields)
    logger = logging.getLogger(record.name)
    if logger.isEnabledFor(record.levelno):
        logger.handle(record)


def _print(name: str, text: str) -> None:
    stream = getattr(sys, name)
    if stream is not None:
        stream.write(text)
        stream.flush()


class Begin:
    """The initializer of a worker: forwards its output to the pool's process, then calls the user's one."""

    # A pipe through which the worker reports that it can work, before it runs any code of the user; -1 if nobody waits
    # for that.
    report = -1

    def __init__(self, relay: Relay | None, initializer: Callable[..., object] | None) -> None:
        self._socket = None if relay is None else relay.theirs
        self.function = initializer
        # The standard streams that were replaced, for instance by a notebook. They have no descriptor that
        # workers could inherit, so their text is forwarded.
        self._streams = [
            name for name in ("stdout", "stderr") if getattr(sys, name) is not getattr(sys, f"__{name}__")
        ]
        self._levels = _levels()
        if relay is not None and self._streams:
            relay.has_text = True

    @property
    def is_bare(self) -> bool:
        """Whether the user has given no initializer."""
        return self.function is None

    def __reduce__(self) -> tuple[Any, ...]:
        duplicate = None if self._socket is None else reduction.DupFd(self._socket.fileno())
        return _begun, (duplicate, self.function, self._levels, self._streams)

    def __call__(self, *arguments: Any) -> None:
        if self._socket is not None:
            for name in self._streams:
                setattr(sys, name, _ForwardedStream(self._socket, name))
        for stream in (sys.stdout, sys.stderr):
            # A stream that is no terminal is block-buffered: its text would be lost if the worker is killed.
            if isinstance(stream, io.TextIOWrapper) and not stream.line_buffering:
                stream.reconfigure(line_buffering=True)
        if self._socket is not None:
            self._forward(self._socket)
        if self.report >= 0:
            with contextlib.suppress(OSError):  # another worker was first, and nobody reads any more
                os.write(self.report, READY)
            os.close(self.report)
        initialized.initialize(self.function, arguments)

    def _forward(self, out_socket: socket.socket) -> None:
        # If the pool's process reads nothing, records are lost rather than tasks blocked.
        out_socket.settimeout(_TIMEOUT)
        # Importing logging here would slow the start of every worker, also of those that never log.
        _once_loaded("logging", lambda: _log_by(out_socket, self._levels))

        def show(
            message: Warning | str,
            category: type[Warning],
            filename: str,
            lineno: int,
            file: Any = None,  # noqa: ARG001 - the shape of showwarning
            line: str | None = None,  # noqa: ARG001
        ) -> None:
            _send_record(out_socket, ("warning", message, category, filename, lineno), str(message))

        warnings.showwarning = show


def _levels() -> list[tuple[str, int]]:
    """Return the names and levels of this process's loggers; the root logger's name is empty."""
    logging = sys.modules.get("logging")
    if logging is None:
        return []
    named = logging.root.manager.loggerDict.values()
    levels = [
        (logger.name, logger.level) for logger in named if isinstance(logger, logging.Logger) and logger.level
    ]
    return [*levels, ("", logging.root.level)]


def _log_by(out_socket: socket.socket, levels: list[tuple[str, int]]) -> None:
    import logging  # noqa: PLC0415 - it is loaded

    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        if isinstance(logger, logging.Logger) and (logger.handlers or logger is logging.root):
            # Handlers that were inherited through a fork are removed: the pool's process calls its own.
            # A record is forwarded once, by the last logger that it reaches.
            logger.handlers[:] = (
                [_handler(out_socket)] if logger is logging.root or not logger.propagate else []
            )
    for name, level in levels:
        logging.getLogger(name or None).setLevel(level)


def _once_loaded(name: str, act: Callable[[], None]) -> None:
    """Call `act` now if the module `name` is loaded, or else as soon as it has been loaded."""
    if name in sys.modules:
        act()
    else:
        sys.meta_path.insert(0, _Watch(name, act))


class _Watch:
    """An import hook that calls a function once a certain module is loaded, and changes nothing else."""

    def __init__(self, name: str, act: Callable[[], None]) -> None:
        self._name, self._act = name, act

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:  # noqa: ARG002 - a finder's shape
        if name != self._name:
            return None
        with contextlib.suppress(ValueError):  # another thread has removed the hook already
            sys.meta_path.remove(self)
        # The hook is gone by now, so the other finders answer.
        spec = importlib.util.find_spec(name)
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def execute_and_act(module: ModuleType) -> None:
                del loader.exec_module  # restores the loader's own method
                execute(module)
                self._act()

            loader.exec_module = execute_and_act
        return spec


def _begun(
    duplicate: Any,
    initializer: Callable[..., object] | None,
    levels: list[tuple[str, int]],
    streams: list[str],
) -> Begin:
    begin = Begin(None, initializer)
    begin._levels, begin._streams = levels, streams
    if duplicate is not None:
        begin._socket = socket.socket(fileno=duplicate.detach())
    return begin


class _ForwardedStream(io.TextIOBase):
    """A standard stream of a worker that forwards text to the pool's process line by line."""

    encoding = "utf-8"
    errors = "strict"

    def __init__(self, out_socket: socket.socket, name: str) -> None:
        self._socket, self._name = out_socket, name
        self._begun = ""

    def __reduce__(self) -> Any:
        raise TypeError(f"cannot pickle the standard {self._name!r}")

    @property
    def buffer(self) -> _ForwardedBytes:
        return _ForwardedBytes(self)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return 1 if self._name == "stdout" else 2

    def write(self, text: str) -> int:
        self._begun += text
        if "\n" in text or len(self._begun) > _TEXT_MAX:
            self.flush()
        return len(text)

    def flush(self) -> None:
        said, self._begun = self._begun, ""
        for start in range(0, len(said), _TEXT_MAX):
            _send_record(self._socket, ("print", self._name, said[start : start + _TEXT_MAX]), None)


class _ForwardedBytes(io.RawIOBase):
    """The `buffer` of a forwarded stream, for code that writes bytes to the standard output."""

    def __init__(self, stream: _ForwardedStream) -> None:
        self._stream = stream

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        text = bytes(data)
        self._stream.write(text.decode("utf-8", "replace"))
        return len(text)


def _handler(out_socket: socket.socket) -> logging.Handler:
    import logging  # noqa: PLC0415 - it is loaded

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            try:
                text = record.getMessage()
                # Arguments and tracebacks may be impossible to pickle, so their text is sent, as
                # `QueueHandler` does.
                fields = dict(record.__dict__, msg=text, message=text, args=None)
                if record.exc_info:
                    fields["exc_text"] = logging.Formatter().formatException(record.exc_info)
                fields["exc_info"] = None
                _send_record(out_socket, ("log", fields), None)
            except Exception:  # noqa: BLE001 - as all handlers do
                self.handleError(record)

    return Handler()


def _send_record(out_socket: socket.socket, what: tuple[Any, ...], plain: str | None) -> None:
    try:
        said = pickle.dumps(what)
    except Exception:  # noqa: BLE001 - whatever users hang on records and warnings
        if plain is None:
            fields = {key: value for key, value in what[1].items() if isinstance(value, (str, int, float))}
            said = pickle.dumps(("log", fields))
        else:
            said = pickle.dumps((what[0], plain, UserWarning, *what[3:]))
    for part in _parts(said):
        if not _send(out_socket, part):
            return


def _parts(said: bytes) -> Iterator[bytes]:
    """Split a pickled record into datagrams."""
    # All workers share one socket, and forked ones count from the same number: the process id tells them
    # apart.
    process, number = os.getpid(), next(_numbers) & 0xFFFFFFFF
    size = _DATAGRAM_MAX - _PART.size
    for start in range(0, len(said), size):
        yield _PART.pack(process, number, start + size >= len(said)) + said[start : start + size]


def _send(out_socket: socket.socket, said: bytes, flags: int = 0) -> bool:
    """Send a datagram; return whether the socket had room within `_TIMEOUT` seconds.

    Some sockets report a full buffer at once instead of blocking, so this function retries.
    """
    end = time.monotonic() + _TIMEOUT
    while True:
        try:
            out_socket.send(said, flags)
        except OSError as error:
            if error.errno not in (errno.ENOBUFS, errno.EAGAIN) or time.monotonic() > end:
                return False  # nothing reads the socket: the pool is about to end
            time.sleep(0.001)
        else:
            return True
