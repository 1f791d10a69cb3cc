"""Spawned workers use by name what they have imported from the script, and get the rest by value."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.programs import output_of, read_program, run_python
from support.systems import start_methods

pytestmark = pytest.mark.slow

PROGRAM = read_program(__file__, "call_imported_and_guarded_functions.py")


@pytest.mark.parametrize("method", start_methods("spawn", "forkserver"))
def test_workers_say_which_definitions_they_have(method: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    assert output_of(tmp_path / "program.py", method).splitlines() == [
        "[2, 3, 1, 2, 1, 2, 1, 2]",
        "guarded guarded True",
        "['m', 'm']",
    ]


CLASSES = read_program(__file__, "send_guarded_classes.py")
LIBRARY = """
def with_method(kind):
    kind.method = lambda self: self.x
    return kind
"""


def test_classes_under_the_guard_may_have_slots_validators_and_generated_methods(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(CLASSES)
    (tmp_path / "library.py").write_text(LIBRARY)
    assert output_of(tmp_path / "program.py").split() == ["True", "2", "True", "4"]


def test_a_call_of_a_plain_function_does_not_wait_for_the_worker_to_start(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("""
import multiprocessing, os, time, coterie
class Job: pass
def work(job): return "done"
if __name__ == "__main__":
    with coterie.Pool(1, context=multiprocessing.get_context("spawn")) as pool:
        result = pool.apply_async(work, (Job(),))
        open("submitted", "w").close()
        print(result.get())
while not os.path.exists("submitted"):
    time.sleep(0.01)
""")
    assert output_of("program.py", cwd=tmp_path) == "done\n"


def test_a_call_fails_if_no_worker_can_import_the_script(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("""
import multiprocessing, os, coterie
if __name__ != "__main__":
    os._exit(1)
if True:
    def work(): pass
with coterie.Pool(2, context=multiprocessing.get_context("spawn")) as pool:
    pool.apply(work)
""")
    done = run_python(tmp_path / "program.py")
    assert "before it could work" in done.stderr
