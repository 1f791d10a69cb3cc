"""Which modules `import coterie` loads, and which it does not."""

from __future__ import annotations

import os
import sys

import pytest

from support.programs import output_of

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
