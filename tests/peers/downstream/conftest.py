"""Real packages run with Coterie in the place of a peer, and must give the peer's results.

Each test also proves that Coterie did the work, because many packages silently fall back to something else.
"""

import os
import shutil
import wsgiref
from pathlib import Path

import dask
import pytest

from support.programs import run_python

LAUNCHER = Path(__file__).with_name("launch.py")
PROGRAMS = Path(__file__).with_name("programs")


@pytest.fixture(autouse=True)
def isolate_programs(monkeypatch, tmp_path):
    """Let `python -m` find the programs, and keep them from the user's settings and caches."""
    monkeypatch.setenv("PYTHONPATH", str(PROGRAMS), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    for name in ("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["default", "fork", "spawn"])
def start_method(request):
    """The default is a case of its own: since Python 3.14 the peer uses a fork server where Coterie forks."""
    return request.param


@pytest.fixture
def run_on_both_pools(start_method, tmp_path):
    """A function that runs `python -m *command`, and returns the peer's finished process and then Coterie's.

    Both must exit with `status`, and Coterie's pools must have finished exactly `items` items.
    """

    def launch_module(*arguments, status):
        process = run_python(LAUNCHER, "--start-method", start_method, *arguments)
        assert process.returncode == status, process.stdout + process.stderr
        return process

    def run_on_both_pools(*command, items, status=0):
        count_file = tmp_path / "finished-items"
        expected = launch_module(*command, status=status)
        actual = launch_module("--coterie", count_file, *command, status=status)
        assert int(count_file.read_text()) == items, actual.stderr
        return expected, actual

    return run_on_both_pools


@pytest.fixture
def sources(tmp_path):
    """The files of a real package, in which linters and formatters find much to report."""
    package = shutil.copytree(Path(wsgiref.__file__).parent, tmp_path / "sample")
    return sorted(package.glob("*.py"))


@pytest.fixture
def invalid_source(tmp_path):
    """A file with a syntax error."""
    file = tmp_path / "invalid.py"
    file.write_text("def f(:\n")
    return file


@pytest.fixture
def forbid_dask():
    """A function that returns a context manager, in which a computation by Dask fails the test."""
    return lambda: dask.config.set(scheduler=lambda *_, **__: pytest.fail("Dask has computed a graph"))
