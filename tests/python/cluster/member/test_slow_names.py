"""A slow name server stops no thread of a program that connects."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.cluster.network_namespaces import machines
from support.programs import read_program

# The name server is a thread of the program, so it answers only while nobody holds the GIL.
PROGRAM = read_program(__file__, "connect_with_silent_name_server.py")


@pytest.mark.slow
def test_neither_connecting_nor_closing_waits_for_a_name_server_with_the_gil(tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30 attempts:5\n")
    with machines(tmp_path, ["a"]) as [machine]:
        machine.set_up(f"mount --bind '{tmp_path}/resolv.conf' /etc/resolv.conf")
        assert machine.output("python", "-c", PROGRAM) == "done"
