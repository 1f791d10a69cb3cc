"""The programs in `examples/` do what the page of recipes says."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import urlopen

import pytest

from support.ports import free_ports
from support.programs import START_LINES, output_of

EXAMPLES = Path(__file__).parents[2] / "examples"

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.parametrize("method", START_LINES)]


def read_example(name: str, method: str) -> str:
    return START_LINES[method] + (EXAMPLES / name).read_text(encoding="utf-8")


def test_the_program_for_all_engines_runs_on_local_processes(tmp_path: Path, method: str) -> None:
    program = tmp_path / "engines.py"
    program.write_text(read_example("engines.py", method), encoding="utf-8")
    primes, mean = output_of(program).splitlines()
    assert primes == "17984 primes below 200,000"
    assert abs(float(mean.split()[-1])) < 0.01


@pytest.mark.skipif(sys.platform != "linux", reason="shm:// needs Linux")
def test_one_worker_of_a_web_server_leads_and_another_one_takes_its_place(
    tmp_path: Path, method: str
) -> None:
    # A name of its own, so that a server on this machine is not disturbed.
    program = tmp_path / "web_leader.py"
    source = read_example("web_leader.py", method)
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


def test_three_processes_share_settings_and_one_comes_back(tmp_path: Path, method: str) -> None:
    source = read_example("settings.py", method)
    with contextlib.ExitStack() as stack:
        # All at once, because a free port such as 27102 contains another of the example's ports.
        ports = dict(zip(("7101", "7102", "7103"), free_ports(3), strict=True))
        source = re.sub("|".join(ports), lambda port: str(ports[port[0]]), source)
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
