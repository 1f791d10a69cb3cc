"""A program is warned, once, of workers that have other code or data."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster_servers import DaskServer

import coterie
from support.programs import output_of, read_program, run_python

pytestmark = pytest.mark.timeout(300)

RULES = read_program(__file__, "rules.py")
SCRIPT = read_program(__file__, "count_allowed.py")
TOO_LARGE = "The global rules.BLOCKED is not sent, because of its size or type. It holds 29000 items in this program, but"
OTHER_CODE = "A worker runs other code for the module rules"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "rules.py").write_text(RULES)
    (tmp_path / "main.py").write_text(SCRIPT)
    return tmp_path


@pytest.fixture
def server() -> Iterator[DaskServer]:
    """A cluster to which the test adds its own workers."""
    with DaskServer(0) as server:
        yield server


def count(project: Path, engine: str, way: str, *sizes: int) -> list[str]:
    return output_of("-B", project / "main.py", engine, way, *map(str, sizes)).splitlines()


def forget_rules(engine: str) -> None:
    with coterie.Pool(1, engine=engine) as pool:
        pool.apply(exec, ["import sys; sys.modules.pop('rules', None)"])


@pytest.fixture(scope="module")
def lone_worker() -> Iterator[str]:
    with DaskServer(1) as server:
        yield server.address


@pytest.fixture(params=["dask", pytest.param("ray", marks=pytest.mark.alone)])
def engine(request: pytest.FixtureRequest) -> str:
    """A cluster whose workers have not imported `rules`. Ray gives each program new workers."""
    if request.param == "ray":
        return str(request.getfixturevalue("ray_server").address)
    address: str = request.getfixturevalue("lone_worker")
    forget_rules(address)
    return address


@pytest.mark.parametrize("way", ["bag", "array", "pool", "executor", "joblib"])
def test_a_global_that_outgrows_the_limit_is_named_once(project: Path, engine: str, way: str) -> None:
    first, second, warning, *wrong = count(project, engine, way, 1000, 29_000)
    assert first == second == "290"
    assert warning.startswith(TOO_LARGE)
    assert warning.endswith(
        "Remove the data from the global, and pass it as an argument or load it in the function."
    )
    assert len(wrong) == 2


@pytest.mark.parametrize("way", ["argument", "loading", "initializer"])
def test_large_data_that_reach_the_worker_give_no_warning(project: Path, engine: str, way: str) -> None:
    assert count(project, engine, way, 29_000) == ["10", "10"]


def test_one_programs_warning_and_initializer_do_not_affect_the_next(project: Path, lone_worker: str) -> None:
    forget_rules(lone_worker)
    assert count(project, lone_worker, "initializer", 29_000) == ["10", "10"]
    for _ in range(2):
        assert count(project, lone_worker, "bag", 29_000)[0].startswith(f"{TOO_LARGE} none on a worker")
    assert count(project, lone_worker, "bag", 1000) == ["290", "290"]


@pytest.mark.parametrize(
    ("before", "old", "new"),
    [("pass", "LOWEST = 0", "LOWEST = 100"), ("import rules", ">= Limits", "> Limits")],
    ids=["imported by a task", "imported earlier"],
)
def test_a_worker_with_an_outdated_module_is_named_until_it_is_restarted(
    project: Path, server: DaskServer, before: str, old: str, new: str
) -> None:
    import distributed  # noqa: PLC0415 - it loads slowly

    start = f"import sys; sys.dont_write_bytecode = True; sys.path.append({str(project)!r}); {before}"
    server.add_worker("--no-nanny", before=start)
    assert count(project, server.address, "bag", 0) == ["300", "300"]
    (project / "rules.py").write_text(f"# A comment changes nothing.\n{RULES}")
    assert count(project, server.address, "bag", 0) == ["300", "300"]

    (project / "rules.py").write_text(RULES.replace(old, new))
    warning, *counts = count(project, server.address, "pool", 0)
    assert warning.startswith(OTHER_CODE)
    assert warning.endswith("restart them.")
    assert counts == ["300", "300"]

    with distributed.Client(server.address.replace("dask:", "tcp:"), set_as_default=False) as client:
        client.retire_workers(list(client.nthreads()))
    server.add_worker("--no-nanny", before=start)
    assert count(project, server.address, "bag", 0) == ["299", "299"]


def test_workers_run_each_edit_that_ipython_reloads(tmp_path: Path, lone_worker: str) -> None:
    (tmp_path / "main.py").write_text(read_program(__file__, "edit_with_autoreload.py"))
    output = output_of("-B", tmp_path / "main.py", lone_worker, env={"IPYTHONDIR": str(tmp_path)})
    assert output.split() == ["1", "2", "3", "4", "5"]


def test_arrays_tables_and_nested_lists_of_another_length_are_named(tmp_path: Path, lone_worker: str) -> None:
    (tmp_path / "stock.py").write_text(read_program(__file__, "stock.py"))
    program = (
        "import stock, sys, coterie; stock.fill(); stock.load()\n"
        "with coterie.Pool(1, engine=sys.argv[1]) as pool: pool.apply(stock.load)"
    )
    (tmp_path / "main.py").write_text(program)
    done = run_python("-B", tmp_path / "main.py", lone_worker)
    assert done.returncode == 0, done.stderr
    assert sorted(re.findall(r"The global stock\.(\w+)", done.stderr)) == ["ARRAY", "CONFIG", "TABLE"]


def test_a_global_that_a_function_loads_is_not_named_before_a_task_needs_it(
    tmp_path: Path, lone_worker: str
) -> None:
    (tmp_path / "model.py").write_text(
        "WEIGHTS = None\n"
        "def load():\n    global WEIGHTS\n    WEIGHTS = WEIGHTS or list(range(50_000))\n"
        "def clean(): pass"
    )
    (tmp_path / "main.py").write_text(
        "import model, sys, coterie; model.load()\n"
        "with coterie.Pool(1, engine=sys.argv[1]) as pool: pool.apply(model.clean)"
    )
    done = run_python("-B", "-Werror::RuntimeWarning", tmp_path / "main.py", lone_worker)
    assert done.returncode == 0, done.stderr


def test_a_warning_that_is_an_error_fails_one_call_and_not_the_pool(tmp_path: Path, lone_worker: str) -> None:
    (tmp_path / "results.py").write_text("ALL = []\ndef count(): return len(ALL)")
    (tmp_path / "main.py").write_text(
        "import pytest, results, sys, coterie; results.ALL += range(50_000)\n"
        "with coterie.Pool(1, engine=sys.argv[1]) as pool:\n"
        "    with pytest.raises(RuntimeWarning, match='results.ALL'): pool.apply(results.count)\n"
        "    results.ALL[:] = [7]\n"
        "    print(pool.apply(results.count))"
    )
    assert output_of("-B", "-Werror::RuntimeWarning", tmp_path / "main.py", lone_worker).split() == ["1"]
