"""Reads the programs of tests, and runs Python programs in processes of their own."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

# First lines for a program: its workers start as is usual on this system (Linux forks), or as on macOS and Windows.
START_LINES = {
    "default": "\n",
    "spawn": 'import multiprocessing; multiprocessing.set_start_method("spawn", force=True)\n',
}


def read_program(test_file: str, name: str) -> str:
    """Return the text of a file in the directory `programs` beside `test_file`.

    The test decides how it runs, because pools treat `python -c`, a script and a notebook's cell differently.
    """
    return (Path(test_file).with_name("programs") / name).read_text(encoding="utf-8")


def run_python(
    *arguments: str | os.PathLike[str],
    env: Mapping[str, str] | None = None,
    timeout: float = 100,
    **options: Any,
) -> subprocess.CompletedProcess[str]:
    """Run `python *arguments`, with `env` added to the environment. Other options go to `subprocess.run`."""
    return subprocess.run(
        [sys.executable, *arguments],
        env={**os.environ, **(env or {})},
        timeout=timeout,
        capture_output=True,
        text=True,
        check=False,
        **options,
    )


def output_of(*arguments: str | os.PathLike[str], **options: Any) -> str:
    """Like `run_python`, but fail unless the program succeeds, and return its standard output."""
    done = run_python(*arguments, **options)
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextlib.contextmanager
def client_program(cluster: Any, code: str) -> Iterator[subprocess.Popen[str]]:
    """Run a program with a `client` in another process, up to its first line of output."""
    code = f"""
import coterie, time
with coterie.connect({cluster.url!r}, secret={cluster.secret!r}, timeout=20) as client:
{textwrap.indent(textwrap.dedent(code), "    ")}
"""
    with subprocess.Popen([sys.executable, "-uc", code], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()
