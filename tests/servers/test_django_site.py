"""The site of `examples/django_site`, started with the commands of docs/proxy.md."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shlex
import socket
import subprocess
import sys
import tempfile
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
import urllib3
from websockets.sync.client import connect

from support.manual import ROOT, read_block
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually


@pytest.mark.parametrize(
    "buffering",
    [
        pytest.param("--buffer-requests", id="as documented", marks=pytest.mark.ci),
        pytest.param("", id="by default"),
    ],
)
def test_a_django_site_with_uploads_and_websockets_runs_behind_the_proxy(
    tmp_path: Path, buffering: str
) -> None:
    port, sockets_port = free_ports(2)

    def ask(method: str, path: str, body: Any = None, **headers: str) -> Any:
        with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as client:
            client.request(method, path, body, {"Host": "example.com"} | headers)
            response = client.getresponse()
            assert response.status == 200
            return json.loads(response.read())

    def accepts(address: Any) -> bool:
        with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as probe:
            return probe.connect_ex(address) == 0

    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        changes = {
            "cd examples/django_site\n": "",
            "\\\n": "",
            " &\n": "\n",
            "/tmp/": f"{directory}/",
            "--buffer-requests": buffering,
            "8000": str(port),
            "8001": str(sockets_port),
        }
        script = read_block("docs/proxy.md", "gunicorn mysite", changes)
        addresses = [f"{directory}/mysite.sock", ("127.0.0.1", sockets_port), ("127.0.0.1", port)]
        log = stack.enter_context((tmp_path / "log").open("w"))
        for line, address in zip(script.splitlines(), addresses, strict=True):
            words = [sys.executable, "-B", "-m", *shlex.split(line)]
            environment = os.environ | {"HOME": directory, "XDG_RUNTIME_DIR": directory}
            process = stack.enter_context(
                subprocess.Popen(words, cwd=ROOT / "examples/django_site", env=environment, stderr=log)
            )
            stack.callback(process.terminate)
            eventually(lambda: accepts(address), line)  # noqa: B023 - at once

        # More stalled uploads than gunicorn has workers.
        for _ in range(5 if buffering else 0):
            phone = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            phone.sendall(b"POST /upload HTTP/1.1\r\nHost: example.com\r\nContent-Length: 1000\r\n\r\nstart")
        forged = {
            "X-Forwarded-For": "1.2.3.4",
            "X-Forwarded-Proto": "https",
            "X-Forwarded-Ssl": "on",
            "SCRIPT_NAME": "/other",
        }
        assert ask("GET", "/", **forged) == {"url": "http://example.com/", "client": "127.0.0.1"}

        data = os.urandom(5_000_000)
        expected = {"sha256": hashlib.sha256(data).hexdigest()}
        form, kind = urllib3.encode_multipart_formdata({"file": ("photo.jpg", data)})
        assert ask("POST", "/upload", form, **{"Content-Type": kind}) == expected
        assert ask("POST", "/upload", iter([data[:1000], data[1000:]])) == expected

        with connect(f"ws://127.0.0.1:{port}/ws/echo", proxy=None, open_timeout=TIMEOUT) as websocket:
            for message in ("hello", data[:500_000]):
                websocket.send(message)
                assert websocket.recv(TIMEOUT) == message
    assert "/health answers" not in (tmp_path / "log").read_text()
