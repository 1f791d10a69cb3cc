"""A jump of a single member's clock shows in its log, because no other member can notice it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from machines import with_faulty_clocks

PROGRAM = """
import logging, os, sys, time
from pathlib import Path
import coterie

class Exit(logging.Handler):
    def emit(self, record):
        if "jumped" in record.getMessage():
            print(record.getMessage(), flush=True)
            os._exit(0)

logging.getLogger("coterie").addHandler(Exit())
with coterie.Member("a", listen="127.0.0.1:0", data_dir=sys.argv[1], secret=b"s" * 32, timeout=60) as member:
    member.kv.put("session", "", ttl=3600)
    Path(os.environ["FAULTY_MACHINE"], "clock").write_text("7200")
    while True:
        member.kv["tick"] = ""
        time.sleep(0.05)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
def test_a_single_member_logs_a_jump_of_its_clock(tmp_path: Path) -> None:
    environment = os.environ | with_faulty_clocks(tmp_path, 1)["n0"]
    words = [sys.executable, "-c", PROGRAM, str(tmp_path / "a")]
    output = subprocess.check_output(words, env=environment, text=True, timeout=60)
    assert "jumped ahead by 7" in output
