"""`coterie.embed` under gunicorn and uvicorn."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

import coterie
import coterie.aio
from support.ports import free_ports
from support.programs import read_program
from support.waiting import TIMEOUT, eventually, is_running

SECRET = b"a secret of some length"

WSGI = """
import json, os, pathlib, coterie
client = coterie.embed("a", listen=os.environ["LISTEN"], data_dir="data")
visits, lock, jobs = client.counter("visits"), client.lock("door"), client.queue("jobs")

def app(environ, start):
    with lock:
        jobs.put("job")
        with jobs.get(timeout=60):
            number = visits.add()
    start("200 OK", [])
    return [json.dumps([number, os.getpid()]).encode()]
"""
ASGI = read_program(__file__, "count_visits_asgi.py")
GUNICORN = ["gunicorn", "--no-control-socket", "--workers=2", "--timeout=120", "--bind=fd://{}"]
# If a worker dies during a health check, uvicorn replaces it only after this timeout. The test kills two workers.
UVICORN = ["uvicorn", "--workers=2", f"--timeout-worker-healthcheck={TIMEOUT / 3:.0f}", "--fd={}"]


def host_of(directory: Path) -> int:
    """The process that has run the member last."""
    return int((directory / "LOCK").read_text() or 0)


@pytest.mark.parametrize(
    ("source", "command"),
    [
        pytest.param(WSGI, GUNICORN, id="gunicorn"),
        pytest.param(WSGI, [*GUNICORN, "--preload"], id="gunicorn-preload"),
        pytest.param(ASGI, UVICORN, id="uvicorn"),
        pytest.param(
            ASGI,
            [*GUNICORN, "--preload", "--worker-class=uvicorn_worker.UvicornWorker"],
            id="gunicorn-preload-uvicorn",
        ),
    ],
)
def test_a_web_service_runs_one_member_and_outlives_its_processes(
    tmp_path: Path, source: str, command: list[str]
) -> None:
    (tmp_path / "service.py").write_text(source)
    settings = {
        "LISTEN": f"127.0.0.1:{free_ports(1)[0]}",
        "COTERIE_SECRET": SECRET.decode(),
        "COTERIE_TIMEOUT": "60",
        "COTERIE_GRACE": "none",
    }
    with socket.create_server(("127.0.0.1", 0)) as listener, (tmp_path / "log").open("w") as log:
        words = [sys.executable, "-m", *(word.format(listener.fileno()) for word in command), "service:app"]
        server = subprocess.Popen(
            words,
            cwd=tmp_path,
            env=os.environ | settings,
            pass_fds=[listener.fileno()],
            stderr=log,
            stdout=log,
            process_group=0,
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def visit() -> list[int]:
            with opener.open(f"http://127.0.0.1:{listener.getsockname()[1]}/", timeout=TIMEOUT) as response:
                return list(json.load(response))

        try:
            assert [visit()[0] for _ in range(3)] == [1, 2, 3]
            host, preloads = host_of(tmp_path / "data"), "--preload" in command
            assert (host == server.pid) == preloads
            number, worker = visit()
            # With --preload the member is the master's, and must survive a worker that runs the functions of `atexit`.
            for end in (signal.SIGTERM,) if preloads else (signal.SIGTERM, signal.SIGKILL):
                os.kill(victim := worker if preloads else host, end)
                eventually(lambda victim=victim: not is_running(victim))
                eventually(lambda: is_running(host_of(tmp_path / "data")), "no process has taken over")
                host, number = host_of(tmp_path / "data"), number + 1
                assert visit()[0] == number
            server.terminate()
            server.wait(TIMEOUT)
        finally:
            sys.stderr.write((tmp_path / "log").read_text())  # shown after a failure
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
    assert "panic" not in (tmp_path / "log").read_text()
    with coterie.Member(
        "a", listen=settings["LISTEN"], data_dir=tmp_path / "data", secret=SECRET, timeout=TIMEOUT
    ) as member:
        assert member.counter("visits").value == number
