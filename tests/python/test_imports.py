"""The modules of the package import each other in one direction, as the tables in `coterie/__init__.py` show."""

from __future__ import annotations

import ast
import graphlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import coterie

SOURCES = Path(coterie.__file__).parent
MODULES = {
    ".".join(path.relative_to(SOURCES.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in SOURCES.rglob("*.py")
}
NAMES = {*MODULES, "coterie._coterie"}


def imported(node: ast.AST) -> Iterator[str]:
    """The modules of the package that code imports, also inside functions, but not only for type checking."""
    match node:
        case ast.Import(names):
            yield from (alias.name for alias in names if alias.name in NAMES)
        case ast.ImportFrom(module=str(home), names=names) if home in NAMES:
            for alias in names:
                yield f"{home}.{alias.name}" if f"{home}.{alias.name}" in NAMES else home
        case ast.If(test=ast.Name("TYPE_CHECKING"), orelse=statements):
            for statement in statements:
                yield from imported(statement)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from imported(child)


IMPORTS = {name: set(imported(ast.parse(path.read_text("utf-8")))) for name, path in MODULES.items()}
TABLES = re.findall(r"(?:^#   \w.*\n)+", MODULES["coterie"].read_text("utf-8"), flags=re.MULTILINE)


def rows_of(table: str) -> dict[str, int]:
    """The number of each entry's row, from the top."""
    rows = [re.split(r" {3,}", line.lstrip("# "))[0].split() for line in table.splitlines()]
    return {entry: number for number, row in enumerate(rows) for entry in row}


def entry_of(module: str, package: str) -> str | None:
    return module.removeprefix(f"{package}.").split(".")[0] if module.startswith(f"{package}.") else None


@pytest.mark.parametrize(
    ("package", "table"),
    list(zip(["coterie", "coterie._cluster"], TABLES, strict=True)),
    ids=["top", "cluster"],
)
def test_no_import_runs_upwards(package: str, table: str) -> None:
    rows = rows_of(table)
    assert set(rows) == {entry_of(name, package) for name in NAMES} - {None}
    upwards = [
        f"{module} imports {other}"
        for module, others in IMPORTS.items()
        for other in sorted(others)
        if (own := entry_of(module, package))
        and (target := entry_of(other, package))
        and target != own
        and rows[target] <= rows[own]
    ]
    assert not upwards


def test_no_module_imports_the_package_itself() -> None:
    assert not [module for module, others in IMPORTS.items() if "coterie" in others]


@pytest.mark.parametrize("entry", sorted(rows_of(TABLES[0]).keys() - {"_coterie"}))
def test_no_modules_import_each_other_in_a_cycle(entry: str) -> None:
    own = {module: others for module, others in IMPORTS.items() if entry_of(module, "coterie") == entry}
    assert list(graphlib.TopologicalSorter(own).static_order())


def test_the_engines_of_pools_import_nothing_that_loads_them() -> None:
    # A pool imports its core for clusters by name.
    imports = IMPORTS | {
        "coterie._pool.runtime": {*IMPORTS["coterie._pool.runtime"], "coterie._engine.pool_backend"}
    }
    both = {
        module: others
        for module, others in imports.items()
        if entry_of(module, "coterie") in ("_pool", "_engine")
    }
    assert list(graphlib.TopologicalSorter(both).static_order())


def test_the_guard_sees_imports_inside_functions() -> None:
    assert list(imported(ast.parse("def f():\n    from coterie.ring import Jump"))) == ["coterie.ring"]
