"""Processes of a release and of this build exclude each other with ``file://`` locks.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release.
"""

import os
import subprocess
import sys
from pathlib import Path

from support.waiting import TIMEOUT

CONTENDER = Path(__file__).parent / "programs" / "file_contender.py"


def test_no_update_is_lost_and_no_token_repeats(tmp_path):
    (tmp_path / "number").write_text("0")
    url = (tmp_path / "locks").as_uri()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    contenders = [
        subprocess.Popen([*python, CONTENDER, url], cwd=tmp_path, bufsize=0, **pipes)
        for python in ([sys.executable], [os.environ["COTERIE_PYTHON_BEFORE"], "-I"]) * 2
    ]
    assert all(each.stdout.readline() for each in contenders)
    for each in contenders:
        each.stdin.write(b"\n")
    tokens = [token for each in contenders for token in each.communicate(timeout=TIMEOUT)[0].split()]
    assert len(set(tokens)) == int((tmp_path / "number").read_text()) == 400
