"""Headless Chromium for tests of pages."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.waiting import TIMEOUT, eventually

LIBRARIES = Path(__file__).parents[2] / ".venv/servers/unpacked/usr/lib"
FLAGS = (
    "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking "
    "--disable-component-update --disable-sync --disable-dev-shm-usage --remote-debugging-pipe"
)
MARKUP = "<img src=x onerror=alert(1)><b>"


class Browser:
    """One tab, driven through the DevTools protocol: messages of JSON that end with a zero byte."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self._buffer, self._number, self._session = connection, b"", 0, {}
        self.events: list[dict[str, Any]] = []
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", **target, flatten=True)
        for domain in ("Log", "Network", "Runtime"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **params: Any) -> Any:
        self._number += 1
        request = {"id": self._number, "method": method, "params": params, **self._session}
        self._connection.sendall(json.dumps(request).encode() + b"\0")
        while True:
            while b"\0" not in self._buffer:
                received = self._connection.recv(1 << 20)
                assert received, "the browser has ended"
                self._buffer += received
            text, _, self._buffer = self._buffer.partition(b"\0")
            if (message := json.loads(text)).get("id") == self._number:
                assert "error" not in message, message
                return message["result"]
            self.events.append(message)

    def evaluate(self, expression: str) -> Any:
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)[
            "result"
        ].get("value")

    def wait_for(self, id: str, text: str) -> None:
        expression = f"document.getElementById('{id}')?.innerText.replace(/\\s+/g, ' ') ?? ''"
        eventually(lambda: text in self.evaluate(expression), f"#{id} does not show {text!r}")


@contextlib.contextmanager
def open_browser(directory: Path) -> Iterator[Browser]:
    program = shutil.which("chromium", path=f"{LIBRARIES / 'chromium'}{os.pathsep}{os.environ['PATH']}")
    if program is None:
        pytest.skip("there is no chromium: `make test-servers` installs it")
    flags = [*FLAGS.split(), f"--user-data-dir={directory}", *["--no-sandbox"] * (os.geteuid() == 0)]
    environment = os.environ | {"HOME": str(directory)}
    if Path(program).is_relative_to(LIBRARIES):
        unpacked = [*LIBRARIES.glob("*-linux-gnu"), *LIBRARIES.glob("*-linux-gnu/pulseaudio")]
        environment["LD_LIBRARY_PATH"] = os.pathsep.join(map(str, unpacked))
    ours, theirs = socket.socketpair()
    # Chromium reads requests from descriptor 3, and answers on 4.
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&0', "sh", program, *flags]
    with ours, theirs, subprocess.Popen(command, stdin=theirs, env=environment, process_group=0) as process:
        theirs.close()
        ours.settimeout(TIMEOUT)
        try:
            yield Browser(ours)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
