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


def imported(node: ast.AST, *, in_functions: bool = False) -> Iterator[str]:
    """The modules of the package that code imports when it is loaded, and optionally when its functions run."""
    match node:
        case ast.Import(names):
            yield from (alias.name for alias in names if alias.name in NAMES)
        case ast.ImportFrom(module=str(home), names=names) if home in NAMES:
            for alias in names:
                yield f"{home}.{alias.name}" if f"{home}.{alias.name}" in NAMES else home
        case ast.FunctionDef() | ast.AsyncFunctionDef() if not in_functions:
            pass
        case ast.If(test=ast.Name("TYPE_CHECKING"), orelse=statements):
            for statement in statements:
                yield from imported(statement, in_functions=in_functions)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from imported(child, in_functions=in_functions)


def parse_modules() -> Iterator[tuple[str, ast.Module]]:
    return ((name, ast.parse(path.read_text("utf-8"))) for name, path in MODULES.items())


@pytest.fixture(scope="module")
def imports() -> dict[str, set[str]]:
    return {name: set(imported(tree)) for name, tree in parse_modules()}


TABLES = re.findall(r"(?:^#   \w.*\n)+", MODULES["coterie"].read_text("utf-8"), flags=re.MULTILINE)


def rows_of(table: str) -> dict[str, int]:
    """The number of each entry's row, from the top."""
    rows = [re.split(r" {3,}", line.lstrip("# "))[0].split() for line in table.splitlines()]
    return {entry: number for number, row in enumerate(rows) for entry in row}


def entry_of(module: str, package: str) -> str | None:
    return module.removeprefix(f"{package}.").split(".")[0] if module.startswith(f"{package}.") else None


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    ("package", "table"),
    list(zip(["coterie", "coterie._cluster"], TABLES, strict=True)),
    ids=["top", "cluster"],
)
def test_no_import_runs_upwards(imports, package: str, table: str) -> None:
    rows = rows_of(table)
    assert set(rows) == {entry_of(name, package) for name in NAMES} - {None}
    upwards = [
        f"{module} imports {other}"
        for module, others in imports.items()
        for other in sorted(others)
        if (own := entry_of(module, package))
        and (target := entry_of(other, package))
        and target != own
        and rows[target] <= rows[own]
    ]
    assert not upwards


@pytest.mark.slow
@pytest.mark.ci
def test_no_module_imports_the_package_itself(imports) -> None:
    assert not [module for module, others in imports.items() if "coterie" in others]


@pytest.mark.slow
@pytest.mark.ci
def test_no_imports_form_a_circle_even_with_those_in_functions() -> None:
    graph = {name: set(imported(tree, in_functions=True)) for name, tree in parse_modules()}
    graphlib.TopologicalSorter(graph).prepare()  # its error names the modules of a circle


def test_the_guard_sees_imports_in_functions_only_on_request() -> None:
    source = "if True:\n    from coterie.ring import Jump\ndef f():\n    import coterie.sim"
    assert list(imported(ast.parse(source))) == ["coterie.ring"]
    assert list(imported(ast.parse(source), in_functions=True)) == ["coterie.ring", "coterie.sim"]


def hidden_imports(tree: ast.Module) -> Iterator[str]:
    """The calls that import a module by a constant name, which an import statement would show to readers and tools."""
    constants = {
        ast.unparse(statement.targets[0])
        for statement in tree.body
        if isinstance(statement, ast.Assign) and isinstance(statement.value, ast.Constant)
    }
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Name(function) | ast.Attribute(attr=function), [name, *_]):
                is_constant = isinstance(name, ast.Constant) or getattr(name, "id", None) in constants
                if is_constant and function in ("import_module", "__import__"):
                    yield ast.unparse(node)


@pytest.mark.slow
@pytest.mark.ci
def test_no_call_imports_a_constant_name() -> None:
    assert not [f"{module}: {call}" for module, tree in parse_modules() for call in hidden_imports(tree)]


def test_the_guard_sees_constant_names() -> None:
    source = "NAME = 'a'; import_module(NAME); importlib.import_module('b'); import_module(argument)"
    assert list(hidden_imports(ast.parse(source))) == ["import_module(NAME)", "importlib.import_module('b')"]


def layer_of(module: str) -> str | None:
    return "__init__" if module == "coterie.array" else entry_of(module, "coterie.array")


@pytest.mark.slow
@pytest.mark.ci
def test_each_part_of_arrays_imports_only_those_that_follow_it_in_the_docstring() -> None:
    trees = {name: ast.parse(path.read_text("utf-8")) for name, path in MODULES.items() if layer_of(name)}
    drawing = ast.get_docstring(trees["coterie.array"]).split("::\n\n")[1].split("\n\n")[0]
    layers = list(rows_of(drawing))
    assert set(layers) == set(map(layer_of, trees))
    upwards = [
        f"{module} imports {other}"
        for module, tree in trees.items()
        for other in imported(tree, in_functions=True)
        if layer_of(other) in layers[: layers.index(layer_of(module))]
    ]
    assert not upwards
