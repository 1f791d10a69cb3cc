"""Ray's own objects and connections work with Coterie's tasks."""

from __future__ import annotations

import multiprocessing
from pathlib import Path

import pytest

import coterie
from support.programs import output_of, read_program, run_python

ray = pytest.importorskip("ray")
pytestmark = [pytest.mark.alone, pytest.mark.timeout(300)]


@pytest.fixture(params=["local", "client"])
def address(request: pytest.FixtureRequest) -> str:
    return "local" if request.param == "local" else request.getfixturevalue("ray_server").address


def test_references_work_as_arguments_globals_and_results(address: str, tmp_path: Path) -> None:
    (tmp_path / "tables.py").write_text(
        "import ray\nTABLE = None\ndef read(): return ray.get(TABLE, timeout=30)"
    )
    (tmp_path / "main.py").write_text(read_program(__file__, "use_ray_objects.py"))
    output_of(tmp_path / "main.py", address, timeout=280)


def test_a_handled_exception_prints_nothing(address: str) -> None:
    done = run_python("-c", read_program(__file__, "handle_exceptions.py"), address, timeout=280)
    assert done.returncode == 0, done.stderr
    assert "expected" not in done.stdout + done.stderr


def test_a_local_worker_can_hold_a_reference(ray_address: str) -> None:
    with coterie.Pool(1, context=multiprocessing.get_context("spawn")) as pool:
        reference = ray.put(ray_address)
        assert pool.apply(lambda: repr(reference)) == f"ObjectRef({reference.hex()})"
