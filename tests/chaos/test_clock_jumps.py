"""A jump of a single member's clock shows in its log, because no other member can notice it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from machines import with_faulty_clocks

PROGRAM = Path(__file__).with_name("clock_jump_program.py")


@pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
def test_a_single_member_logs_a_jump_of_its_clock(tmp_path: Path) -> None:
    environment = os.environ | with_faulty_clocks(tmp_path, 1)["n0"]
    words = [sys.executable, PROGRAM, str(tmp_path / "a")]
    output = subprocess.check_output(words, env=environment, text=True, timeout=60)
    assert "jumped ahead by 7" in output
