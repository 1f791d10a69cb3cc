"""Saves the files of docs/tutorial.md, and runs its commands as a reader would."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from ports import free_ports
from programs import START_LINES, run_python

pytestmark = pytest.mark.ci

PAGE = (Path(__file__).parents[2] / "docs/tutorial.md").read_text(encoding="utf-8")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for code, name in re.findall(r"^```py\n(# (\S+)\n.*?)^```$", PAGE, flags=re.MULTILINE | re.DOTALL):
        Path(name).write_text(code, encoding="utf-8")


def python(*words, **variables):
    return run_python(*words, env=variables)


def assert_prints_what_the_page_shows(program, **variables):
    result = python(program, **variables)
    assert result.returncode == 0, result.stderr
    assert f"$ python {program}\n{result.stdout}```" in PAGE


@pytest.mark.slow
@pytest.mark.parametrize("program", ["parallel.py", "local.py", "failure.py"])
@pytest.mark.parametrize("start", START_LINES)
def test_one_machine(program, start):
    script = Path(program)
    script.write_text(START_LINES[start] + script.read_text(encoding="utf-8"), encoding="utf-8")
    assert_prints_what_the_page_shows(program)


@pytest.mark.slow
def test_three_members_and_a_worker():
    secret = python("-m", "coterie", "secret").stdout.strip()
    addresses = {f"10.0.0.{n}:7433": f"127.0.0.1:{port}" for n, port in enumerate(free_ports(3), 1)}
    page = re.sub(r"10\.0\.0\.\d:7433", lambda match: addresses[match[0]], PAGE)
    [command] = re.findall(r"^\$ (coterie member a .*)", page, flags=re.MULTILINE)
    [url] = re.findall(r"COTERIE_URL=(.*)", page)
    with ExitStack() as members:
        for name in "abc":
            Path(name).mkdir()
            words = command.replace("member a", f"member {name}").split()
            member = members.enter_context(
                subprocess.Popen(
                    [sys.executable, "-m", *words], cwd=name, env=os.environ | {"COTERIE_SECRET": secret}
                )
            )
            members.callback(member.kill)
        assert_prints_what_the_page_shows(
            "worker.py", COTERIE_SECRET=secret, COTERIE_URL=url, COTERIE_TIMEOUT="60"
        )


@pytest.mark.slow
def test_the_simulator_finds_the_flaw_of_a_running_total():
    report = python("-m", "pytest", "-q", "test_total.py").stdout
    assert "FAILED test_total.py::test_running_total" in report
    assert "assert 15 == 10" in report
    assert "1 failed, 1 passed" in report
