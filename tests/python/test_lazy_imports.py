"""Which modules a program loads, and which it does not."""

from __future__ import annotations

import inspect
import os
import sys
import typing
from pathlib import Path

import pytest

import coterie.aio
import coterie.client
from support.programs import output_of, read_program, run_python

# Each of these modules takes longer to import than Coterie itself, and is needed only by some features.
HEAVY = ["asyncio", "concurrent.futures", "importlib.metadata", "multiprocessing", "numpy", "rich", "tqdm"]


def modules_after(statement: str) -> set[str]:
    program = f"{statement}\nimport sys\nprint(*sys.modules)"
    # -S keeps `.pth` files of other packages from importing modules that this test would blame on Coterie.
    path = os.pathsep.join(path for path in sys.path if path)
    return set(output_of("-S", "-c", program, env={"PYTHONPATH": path}).split())


@pytest.mark.slow
@pytest.mark.parametrize("heavy", HEAVY)
def test_import_leaves_heavy_modules_alone(heavy: str) -> None:
    assert heavy not in modules_after("import coterie")


@pytest.mark.slow
def test_modules_are_loaded_when_they_are_named() -> None:
    ours = {
        "coterie._coterie",
        "coterie.balance",
        "coterie.raft",
        "coterie.ring",
        "coterie.sim",
        "coterie.textbook",
    }
    assert not ours & modules_after("import coterie")
    assert ours <= modules_after("import coterie; coterie.textbook, coterie.balance, coterie.ring")


@pytest.mark.slow
def test_packages_that_a_program_has_blocked_count_as_absent() -> None:
    code = """
import sys
sys.modules.update(dict.fromkeys(["dask", "dask.dataframe", "distributed", "tblib", "xarray"]))
import coterie.array as da
from coterie import bag
print(da.arange(3).sum().compute(), bag.range(3, npartitions=2).sum().compute())
"""
    assert output_of("-c", code) == "3 3\n"


def test_the_guard_sees_imports() -> None:
    seen = modules_after("import coterie, asyncio; coterie.ConsistentHash")
    assert {"coterie", "coterie._coterie", "asyncio"} <= seen


def test_a_proxy_has_the_hooks_for_forks_without_the_pool() -> None:
    seen = modules_after("from coterie.balance import Proxy")
    assert "coterie._base.fork_hooks" in seen
    assert not {"coterie._pool", "multiprocessing"} & seen


def test_a_command_imports_no_other_command() -> None:
    seen = modules_after(f"from coterie.__main__ import main; main(['audit', 'verify', {os.devnull!r}])")
    commands = {name for name in seen if name.startswith("coterie._cli.")}
    assert commands == {"coterie._cli._shared", "coterie._cli.audit"}


def matching(modules: set[str], parts: str) -> list[str]:
    """Return the modules whose names contain one of these words."""
    return sorted(name for name in modules if any(part in name for part in parts.split()))


RECIPES = ".objects .caches.results .pickling .recipes.transactions .services_ .barriers_ .mirrors_"
WORKER = "tasks._worker tasks._testing s_async _serialization coterie._pool cloudpickle"


def test_a_script_that_writes_a_key_imports_no_recipe(tmp_path: Path) -> None:
    seen = modules_after(f"import coterie; coterie.connect({f'local:{tmp_path}'!r}).kv['a'] = '1'")
    assert "coterie._cluster.connect.local_hosts" in seen
    assert not matching(seen, f"{RECIPES} recipes.queues .rate_ asyncio hashlib pickle")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "unneeded"),
    [
        ("from coterie.aio import Client, connect", f"{RECIPES} recipes.queues"),
        ("from coterie.tasks import Tasks", f"{RECIPES} {WORKER} multiprocessing"),
        ("import coterie._cli.jobs, coterie._cli.workers", f"{RECIPES} tasks._worker"),
        (
            "import coterie._cli.keys, coterie._cli.lock, coterie._cli.status",
            f"{RECIPES} recipes.queues asyncio",
        ),
        ("import coterie.__main__", "client_sync"),
        (
            "import coterie; coterie.Pool(1).terminate()",
            "_cluster .settings cloudpickle asyncio logging",
        ),
    ],
    ids=["asyncio", "tasks", "jobs", "keys", "help", "pool"],
)
def test_a_program_imports_only_what_it_uses(statement: str, unneeded: str) -> None:
    assert not matching(modules_after(statement), unneeded)


@pytest.mark.slow
def test_the_process_of_a_job_imports_neither_the_worker_nor_other_recipes(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text("""
import gc, sys
from coterie.tasks import Tasks
tasks = Tasks()
@tasks.task
def report():
    print(gc.isenabled(), *sys.modules)
""")
    env = {"COTERIE_URL": f"local:{tmp_path / 'store'}"}
    output_of("-c", "import app; app.report.enqueue()", env=env, cwd=tmp_path)
    collects, *seen = output_of("-m", "coterie", "worker", "app", "--burst", env=env, cwd=tmp_path).split()
    assert collects == "True"
    assert not matching(set(seen), f"{RECIPES} {WORKER}")


@pytest.mark.slow
@pytest.mark.unix("fork")
@pytest.mark.parametrize("situation", ["fork", "fork during import"])
def test_a_forked_child_has_the_modules_that_are_imported_late(situation: str) -> None:
    done = run_python("-c", read_program(__file__, "use_deferred_modules.py"), situation)
    assert done.stdout.split() == ["used"], done.stderr
    assert "Exception ignored" not in done.stderr


@pytest.mark.slow
def test_an_exit_handler_can_be_the_first_to_use_a_recipe() -> None:
    done = run_python("-c", read_program(__file__, "use_deferred_modules.py"), "exit")
    assert (done.stdout, done.stderr) == ("used\n", "")


@pytest.mark.parametrize("module", [coterie.client, coterie.aio])
def test_the_hints_of_methods_that_import_their_recipe_can_be_resolved(module: typing.Any) -> None:
    methods = inspect.getmembers(module.Client, inspect.isfunction)
    hints = {name: typing.get_type_hints(method) for name, method in methods if not name.startswith("_")}
    assert hints["queue"]["return"] is module.WorkQueue
