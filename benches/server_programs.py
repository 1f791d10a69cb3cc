"""Finds the programs of the servers that the benchmarks compare with."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

#: Where `make set-up-servers` installs them.
SERVERS = Path(__file__).resolve().parents[1] / ".venv/servers"


def find_program(name: str) -> str:
    """Return the path of a server's program, or exit if there is none."""
    directories = [SERVERS / "bin", SERVERS / "unpacked/usr/bin", os.environ["PATH"]]
    path = shutil.which(name, path=os.pathsep.join(map(str, directories)))
    if path is None:
        raise SystemExit(f"there is no {name}: `make set-up-bench` installs it")
    return path
