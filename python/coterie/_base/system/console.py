"""A command's surroundings: its standard streams, and the quoting of its shell."""

from __future__ import annotations

import codecs
import io
import logging
import shlex
import sys

# Seconds that a log record waits for room in a pipe.
_LOG_TIMEOUT = 1.0

if sys.platform == "win32":
    import _winapi
    import contextlib
    import ctypes
    import errno
    import os
    import re
    import subprocess
    import threading
    from ctypes.wintypes import BOOL, DWORD, HANDLE, LPVOID
    from queue import SimpleQueue
    from typing import TextIO

    from coterie._base.system import win32

    _ENABLE_VIRTUAL_TERMINAL_PROCESSING = 4
    _FILE_TYPE_PIPE = 3

    _GetConsoleMode = win32.declare(win32.kernel32, "GetConsoleMode", BOOL, HANDLE, LPVOID)
    _SetConsoleMode = win32.declare(win32.kernel32, "SetConsoleMode", BOOL, HANDLE, DWORD)

    def prepare_output() -> None:
        """Let standard output take any text, and end lines as on other systems, which `$(…)` in a shell expects."""
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(newline="\n")
            # A pipe or a file has the encoding of a code page, which lacks most characters.
            if codecs.lookup(sys.stdout.encoding).name != "utf-8":
                encoding = None if os.environ.get("PYTHONIOENCODING") else "utf-8"
                sys.stdout.reconfigure(encoding=encoding, errors="backslashreplace")

    def enable_styles() -> bool:
        """Return whether standard output shows ANSI escape codes as styles. A legacy console prints them instead."""
        mode = DWORD()
        try:
            handle = win32.handle_of(sys.stdout.fileno())
            _GetConsoleMode(handle, ctypes.byref(mode))
            _SetConsoleMode(handle, mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING)
        except OSError:
            return False
        return True

    def is_closed_output(error: OSError) -> bool:
        """Return whether an error says that the reader of standard output has left."""
        if isinstance(error, BrokenPipeError):
            return True
        # The C library reports that as an invalid argument, so ask the pipe itself.
        if error.errno == errno.EINVAL and (pipe := _pipe_of(sys.stdout)) is not None:
            try:
                _winapi.WriteFile(pipe, b"")
            except OSError:
                return True
        return False

    def log_handler() -> logging.Handler:
        """Return a handler for standard error. It drops records while that is a pipe that stays full."""
        pipe = _pipe_of(sys.stderr)
        return logging.StreamHandler() if pipe is None else _PipeHandler(pipe, sys.stderr.encoding)

    class _PipeHandler(logging.Handler):
        """Writes from a thread of its own, because Windows cannot tell whether a write to a pipe would block."""

        def __init__(self, pipe: int, encoding: str) -> None:
            super().__init__()
            self._pipe = pipe
            self._encoding = encoding
            # Each line comes with an event that is set when the line is written.
            self._lines: SimpleQueue[tuple[bytes, threading.Event]] = SimpleQueue()
            self._latest: threading.Event | None = None
            threading.Thread(target=self._write, name="coterie-log", daemon=True).start()

        def emit(self, record: logging.LogRecord) -> None:
            try:
                line = f"{self.format(record)}\n".encode(self._encoding, "backslashreplace")
            except Exception:  # noqa: BLE001 - as in every handler
                self.handleError(record)
                return
            if self._latest is None or self._latest.wait(_LOG_TIMEOUT):
                written = threading.Event()
                self._lines.put((line, written))
                self._latest = written
                written.wait(_LOG_TIMEOUT)

        def _write(self) -> None:
            while True:
                line, written = self._lines.get()
                # `sys.stderr.write` would hold a lock that the interpreter needs when it exits.
                with contextlib.suppress(OSError):  # the reader has left
                    _winapi.WriteFile(self._pipe, line)
                written.set()

    def _pipe_of(stream: TextIO) -> int | None:
        with contextlib.suppress(OSError, ValueError):
            handle = win32.handle_of(stream.fileno())
            if _winapi.GetFileType(handle) == _FILE_TYPE_PIPE:
                return handle
        return None

    def quote(word: str) -> str:
        """Return a word as a user types it in cmd.exe or PowerShell."""
        if re.fullmatch(r"[\w.:/\\-]+", word):
            return word
        # The space makes it add the quotes, which also protect characters such as & and |.
        return '"' + subprocess.list2cmdline([f" {word}"])[2:]

    def split(line: str) -> list[str]:
        """Split a line into words, which may be quoted. A backslash is part of a path, and escapes nothing."""
        words = shlex.shlex(line, posix=True)
        words.whitespace_split = True
        words.commenters = ""
        words.escape = ""
        return [*words]

else:
    import select

    split = shlex.split

    def quote(word: str) -> str:
        """Return a word as a user types it in a shell."""
        if word.isprintable():
            return shlex.quote(word)
        # A terminal would act on a pasted control character, even between quotes.
        return "$'" + "".join(f"\\x{byte:02x}" for byte in word.encode(errors="surrogatepass")) + "'"

    def prepare_output() -> None:
        """Let standard output print escapes for the characters that the locale's encoding lacks."""
        if isinstance(sys.stdout, io.TextIOWrapper) and codecs.lookup(sys.stdout.encoding).name != "utf-8":
            sys.stdout.reconfigure(errors="backslashreplace")

    def enable_styles() -> bool:
        """Return whether standard output shows ANSI escape codes as styles."""
        return sys.stdout.isatty()

    def is_closed_output(error: OSError) -> bool:
        """Return whether an error says that the reader of standard output has left."""
        return isinstance(error, BrokenPipeError)

    def log_handler() -> logging.Handler:
        """Return a handler for standard error. It drops records while that is a pipe that stays full."""

        def has_room(_: logging.LogRecord) -> bool:
            poll = select.poll()
            poll.register(2, select.POLLOUT)
            return bool(poll.poll(1000 * _LOG_TIMEOUT))

        handler = logging.StreamHandler()
        handler.addFilter(has_room)
        return handler
