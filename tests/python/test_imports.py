"""The modules of the package import each other in one direction, as the tables in `coterie/__init__.py` show.

Only those in `INSPECTORS` examine the code, the frames or the heap of a program.
"""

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


@pytest.mark.slow
@pytest.mark.ci
def test_each_directory_of_tasks_imports_only_from_those_below_it(imports) -> None:
    rows = rows_of("".join(re.findall(r"(?m)^#   _.*\n", MODULES["coterie.tasks"].read_text("utf-8"))))
    assert set(rows) == {path.parent.name for path in SOURCES.glob("tasks/*/__init__.py")}
    upwards = [
        f"{module} imports {other}"
        for module, others in imports.items()
        for other in sorted(others)
        if (own := entry_of(module, "coterie.tasks"))
        and rows.get(entry_of(other, "coterie.tasks"), len(rows)) < rows.get(own, len(rows))
    ]
    assert not upwards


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


# The modules and attributes that examine a program, by what they look at.
TOOLS = {
    "bytecode": {
        "dis",
        "opcode",
        "co_code",
        "coterie._base.inspection.bytecode",
        "coterie._base.inspection.imports",
    },
    "source": {
        "ast",
        "symtable",
        "getsource",
        "getsourcelines",
        "findsource",
        "coterie._base.inspection.sources",
    },
    "heap": {"gc", "getrefcount"},
    "frames": {"_getframe", "_getframemodulename", "_current_frames", "currentframe", "f_back"}
    | {"inspect.stack", "getouterframes", "walk_stack", "extract_stack", "format_stack", "print_stack"}
    | {"coterie._base.inspection.frames"},
}
# The files that may use them, for what, and why. Whether a program is safe is no reason: design the fault away.
INSPECTORS = {
    "__main__.py": ("heap", "Pauses the collector, for a fast start."),
    "_base/fork_hooks.py": ("heap", "Pauses the collector during a fork."),
    "_base/inspection/bytecode.py": ("bytecode", "The one reader of a function's names and outline."),
    "_base/inspection/frames.py": ("frames", "The one walk of a stack."),
    "_base/inspection/imports.py": ("bytecode", "The one scanner of imports."),
    "_base/inspection/sources.py": ("source", "The one reader of source files."),
    "_base/warning.py": ("frames", "A warning names the user's line."),
    "_cluster/recipes/caches/names.py": ("bytecode", "Only its code tells a cached lambda from another."),
    "_cluster/recipes/objects/fingerprints.py": (
        "bytecode",
        "The calls that earlier releases stored have fingerprints of code.",
    ),
    "_cluster/recipes/objects/imports.py": (
        "bytecode",
        "These fingerprints leave out the constants that code mutates.",
    ),
    "_cluster/recipes/pickling/shapes.py": ("heap", "Collects the values that a migration has dropped."),
    "_distributed/dask.py": ("source", "Sends a plugin as text, because the scheduler may lack Coterie."),
    "_distributed/imports.py": ("source", "A worker's module may differ from the program's in comments."),
    "_distributed/modules.py": (
        "bytecode source",
        "Finds the modules to send, and notices edits since their import.",
    ),
    "_distributed/pool_chunks.py": ("heap", "Collects the globals of a closed pool."),
    "_pool/checkpoints/digests.py": (
        "bytecode",
        "Only its code tells a lambda among a map's items from another.",
    ),
    "_pool/forks.py": (
        "frames",
        "Counts the threads that run Python, also those that `threading` does not know.",
    ),
    "_pool/notebook/changes.py": ("bytecode", "A call carries only the globals that its function reads."),
    "_pool/read_ahead.py": ("heap", "Estimates the size of a result from its parts."),
    "_pool/starters/templates.py": ("heap", "Pauses the collector while it replaces sockets."),
    "_pool/template.py": ("heap", "Freezes the heap, so that forks share its pages."),
    "_serialization/conflicts.py": (
        "bytecode",
        "Finds the globals that functions read both from a copy and by name.",
    ),
    "_serialization/introspection.py": ("bytecode", "Finds the globals that a function reads and assigns."),
    "_serialization/script.py": (
        "frames heap source",
        "Finds what a spawned worker's import of the script defines.",
    ),
    "_serialization/settings/watches.py": ("heap", "Lists the items of many containers in one call."),
    "array/_core/base.py": (
        "frames",
        "`shape` computes an unknown length for programs and xarray, but must not for Dask.",
    ),
    "array/_core/tracing.py": (
        "bytecode",
        "Only a function without side effects may be traced instead of called.",
    ),
    "array/_dask/disguise.py": (
        "frames",
        "Dask's conversions must see the real class, and all others Dask's.",
    ),
    "joblib.py": ("frames", "An installed package that uses the backend counts as the program."),
    "sim/_world.py": ("source", "Reads a literal that is typed into the player."),
    "tasks/_program/api.py": ("frames", "Workers import the module that has created the tasks."),
    "tasks/_program/cells.py": ("frames", "A cell that runs again replaces its tasks."),
    "tasks/_process/exceptions.py": ("frames", "Builds a traceback for log handlers."),
    "tasks/_process/stacks.py": ("frames", "Shows where a job was when its time ran out."),
    "testing/_actors/instrumentation/accesses.py": ("source", "Finds the objects that a statement uses."),
    "testing/_actors/instrumentation/effects.py": ("source", "Finds the statements that have effects."),
    "testing/_actors/instrumentation/inner_points.py": (
        "bytecode source",
        "Finds where threads switch inside a line.",
    ),
    "testing/_actors/instrumentation/real_locks.py": ("source", "Finds the blocks that hold a real lock."),
    "testing/_actors/instrumentation/tracing.py": (
        "bytecode frames source",
        "Finds where the user's code can be interrupted.",
    ),
    "testing/_actors/instrumentation/values.py": ("source", "A report shows the values that statements use."),
    "testing/_actors/readings.py": (
        "frames source",
        "Finds the variables in which a test sees its actors' work.",
    ),
    "testing/_actors/replacements/bystanders.py": (
        "bytecode frames",
        "Finds what the threads from before a test can reach.",
    ),
    "testing/_actors/replacements/databases/statements.py": (
        "frames",
        "The callers of a database can be interrupted.",
    ),
    "testing/_actors/replacements/escapes.py": (
        "frames",
        "The sockets of `socketpair` do not leave the simulation.",
    ),
    "testing/_actors/replacements/module_state.py": (
        "frames",
        "Only the user's own asyncio locks are replaced.",
    ),
    "testing/_actors/replacements/outside.py": (
        "frames",
        "Tells an event loop's wake-up from other use of a socket.",
    ),
    "testing/_actors/replacements/patches.py": ("frames", "A framework's `sleep(0)` is no step."),
    "testing/_actors/replacements/real_clocks.py": (
        "frames",
        "A report names the code that reads a real clock.",
    ),
    "testing/_actors/reports/report.py": ("frames", "A report says where each thread waits."),
    "testing/_actors/runs.py": (
        "heap",
        "Finds the clients from before a test, and keeps finalizers out of a run.",
    ),
    "testing/_actors/simulator/events.py": ("frames", "Each event has the user's line."),
    "testing/_actors/simulator/models.py": (
        "frames",
        "Code that a test has named as atomic is not interrupted.",
    ),
    "testing/_actors/simulator/monitoring.py": (
        "bytecode frames",
        "Receives the lines and calls of the user's code.",
    ),
    "testing/_actors/simulator/scheduler.py": ("frames", "Tells a stuck thread from one in a debugger."),
    "testing/_actors/simulator/simulation.py": (
        "frames",
        "The user's functions on the stack of a request can be interrupted.",
    ),
    "testing/_actors/simulator/statements.py": (
        "bytecode source",
        "Divides the user's functions into statements.",
    ),
    "textbook/_experiments.py": ("source", "Reads the literals of a table."),
    "textbook/_memory.py": ("heap", "Drops the states of unused nodes that have no weak references."),
}


def tools_in(tree: ast.Module) -> set[str]:
    """The keys of `TOOLS` that a module uses."""
    names = set()
    for node in ast.walk(tree):
        match node:
            case ast.Import(aliases):
                names |= {alias.name for alias in aliases}
            case ast.ImportFrom(module, aliases):
                names |= {
                    module,
                    *(name for each in aliases for name in (each.name, f"{module}.{each.name}")),
                }
            case ast.Attribute(owner, name):
                names |= {name, f"{getattr(owner, 'id', '')}.{name}"}
    return {kind for kind, tools in TOOLS.items() if tools & names}


@pytest.mark.slow
@pytest.mark.ci
def test_exactly_the_listed_files_inspect_a_program() -> None:
    used = {MODULES[name].relative_to(SOURCES).as_posix(): tools_in(tree) for name, tree in parse_modules()}
    listed = {file: set(kinds.split()) for file, (kinds, _) in INSPECTORS.items()}
    assert {file: kinds for file, kinds in used.items() if kinds} == listed


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def f():\n    import dis as d", {"bytecode"}),
        ("from ast import parse", {"source"}),
        ("from sys import getrefcount", {"heap"}),
        ("inspect.stack(); gc = 1", {"frames"}),
        ("from inspect import stack", {"frames"}),
        ("error.__traceback__.tb_frame.f_back", {"frames"}),
        ("from coterie._base.inspection import frames", {"frames"}),
        ("np.stack([]); 'import gc'", set()),
    ],
)
def test_the_guard_sees_each_way_to_inspect(source: str, expected: set[str]) -> None:
    assert tools_in(ast.parse(source)) == expected
