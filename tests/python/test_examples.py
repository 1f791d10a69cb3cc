"""The programs in `examples/` do what the page of recipes says."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import urlopen

import pytest
from ports import free_ports

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="shm:// needs Linux")
def test_one_worker_of_a_web_server_leads_and_another_one_takes_its_place(tmp_path: Path) -> None:
    # A name of its own, so that a server on this machine is not disturbed.
    program = tmp_path / "web_leader.py"
    source = (EXAMPLES / "web_leader.py").read_text(encoding="utf-8")
    program.write_text(source.replace("shm://my-site", f"shm://{tmp_path.name}-{time.time_ns()}"))
    with contextlib.ExitStack() as stack:
        workers = {}
        for _ in range(3):
            worker = stack.enter_context(
                subprocess.Popen([sys.executable, program, "0"], stdout=subprocess.PIPE, text=True)
            )
            stack.callback(worker.kill)
            assert worker.stdout is not None
            workers[worker.pid] = (worker, worker.stdout.readline().strip())

        def leaders() -> list[int]:
            replies = {pid: urlopen(url, timeout=30).read().decode() for pid, (_, url) in workers.items()}
            assert all(text.startswith(f"worker {pid}, ") for pid, text in replies.items())
            return [pid for pid, text in replies.items() if text.endswith(", the leader\n")]

        def elected() -> int:
            until = time.monotonic() + 60
            while not (leading := leaders()):
                assert time.monotonic() < until
                time.sleep(0.05)
            [leader] = leading
            return leader

        first = elected()
        workers.pop(first)[0].kill()
        assert elected() != first


@pytest.mark.slow
def test_three_processes_share_settings_and_one_comes_back(tmp_path: Path) -> None:
    source = (EXAMPLES / "settings.py").read_text(encoding="utf-8")
    with contextlib.ExitStack() as stack:
        for port, free in zip(("7101", "7102", "7103"), free_ports(3), strict=True):
            source = source.replace(port, str(free))
        (tmp_path / "settings.py").write_text(source, encoding="utf-8")

        def start(name: str) -> subprocess.Popen[str]:
            process = stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "settings.py", name],
                    cwd=tmp_path,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            stack.callback(process.kill)
            return process

        def number(process: subprocess.Popen[str]) -> int:
            assert process.stdout is not None
            return int(process.stdout.readline().split()[-1])

        processes = {name: start(name) for name in "abc"}
        assert {number(process) for process in processes.values()} == {1, 2, 3}
        processes["b"].kill()
        processes["b"].wait()
        assert number(start("b")) == 4
