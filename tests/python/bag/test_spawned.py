"""Spawned workers import the script again. A bag's functions still see what the script has set under its guard."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.programs import output_of, read_program

pytestmark = [pytest.mark.slow, pytest.mark.ci]

SETTINGS = read_program(__file__, "set_globals_under_guard.py")

CONNECTION = read_program(__file__, "use_global_connection.py")

MARKERS = """
class Marker:
    def __init__(self, name): self.name = name

class Slotted:
    __slots__ = ("name",)
    def __init__(self, name): self.name = name

SKIP, END, EMPTY, LEVEL = object(), Marker("end"), Slotted("empty"), Marker("low")

def parse(text): return {"#": SKIP, ".": END, "": EMPTY}.get(text, text)
"""

USER_OF_MARKERS = read_program(__file__, "use_markers.py")


def test_functions_see_the_globals_that_a_script_sets_under_its_guard(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SETTINGS)
    assert output_of(tmp_path / "script.py") == "[10, 20] [(10, 1), (20, 1)]\n"


def test_a_function_that_uses_a_connection_gets_the_workers_own_unless_a_global_differs(
    tmp_path: Path,
) -> None:
    (tmp_path / "script.py").write_text(CONNECTION)
    output = output_of(tmp_path / "script.py")
    assert output.startswith("True\nport cannot be sent to the workers with its globals")
    assert "other values to __main__.OFFSET:" in output
    assert output.endswith("\nTrue\n")


def test_a_sentinel_that_the_script_has_imported_keeps_its_identity(tmp_path: Path) -> None:
    (tmp_path / "markers.py").write_text(MARKERS)
    (tmp_path / "script.py").write_text(USER_OF_MARKERS)
    assert output_of(tmp_path / "script.py") == "['word']\n"


PLANS = read_program(__file__, "plans.py")

USER_OF_PLANS = read_program(__file__, "use_plans.py")


def test_imported_objects_keep_their_identity_and_get_the_scripts_changes(tmp_path: Path) -> None:
    (tmp_path / "plans.py").write_text(PLANS)
    (tmp_path / "script.py").write_text(USER_OF_PLANS)
    here, spawned = output_of(tmp_path / "script.py").splitlines()
    assert spawned == here
