"""The rule for private names, which no release promises to keep.

A test drops out if it uses a private name, directly or through a function, fixture or constant of its own file. A test
that uses one only through a shared module runs for as long as that name exists.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path

_PRIVATE = r"_[A-Za-z]\w*(?<!_)\b"  # not `__len__`, nor Jupyter's `_repr_html_`
_PRIVATE_PATH = re.compile(rf"\bcoterie[\w.]*(?:\.| import (?:\w+, )*){_PRIVATE}")
_ATTRIBUTE = re.compile(rf"(?<!\bself)(?<!\bos)(?<!\bapp)\.({_PRIVATE})")  # `app` is a test's own module
_DEFINITION = re.compile(rf"(?:def |class |self\.|^ *)({_PRIVATE}) ?[(:=]", re.MULTILINE)
VANISHED = "a private name has vanished: "


def find_private_names(package: Path) -> set[str]:
    """Return the names with a leading underscore that a package defines."""
    sources = (file.read_text(encoding="utf-8") for file in package.rglob("*.py"))
    return {name for source in sources for name in _DEFINITION.findall(source)}


def find_dependents(source: str, private_names: set[str]) -> set[str]:
    """Return the globals of a test module that depend on a private name. Programs in strings count, too."""
    lines = source.split("\n")
    dependents = set()
    users = defaultdict(set)
    for statement in ast.parse(source).body:
        if isinstance(statement, ast.ImportFrom):
            dependents |= {
                each.asname or each.name for each in statement.names if _is_private(statement, each)
            }
            continue
        defined = _defined_names(statement)
        text = "\n".join(lines[_span(statement)])
        if _PRIVATE_PATH.search(text) or private_names.intersection(_ATTRIBUTE.findall(text)):
            dependents |= defined
        for name in _used_names(statement):
            users[name] |= defined
    pending = list(dependents)
    while pending:
        new = users[pending.pop()] - dependents
        dependents |= new
        pending += new
    return dependents


def remove_tests(source: str, names: set[str]) -> str:
    """Replace tests by empty lines. Skipping them would still run their decorators."""
    lines = source.split("\n")
    for statement in ast.parse(source).body:
        if getattr(statement, "name", None) in names:
            span = _span(statement)
            lines[span] = [""] * len(lines[span])
    return "\n".join(lines)


def _span(statement: ast.stmt) -> slice:
    first_line = min(each.lineno for each in [statement, *getattr(statement, "decorator_list", [])])
    return slice(first_line - 1, statement.end_lineno)


def _is_private(statement: ast.ImportFrom, alias: ast.alias) -> bool:
    return bool(_PRIVATE_PATH.match(f"{statement.module}.{alias.name}"))


def _defined_names(statement: ast.stmt) -> set[str]:
    if isinstance(statement, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        return {statement.name}
    loops = (node.target for node in ast.walk(statement) if isinstance(node, (ast.comprehension, ast.For)))
    return _names(statement, ast.Store).difference(*(_names(target, ast.Store) for target in loops))


def _used_names(statement: ast.stmt) -> set[str]:
    fixtures = {each.arg for each in statement.args.args} if hasattr(statement, "args") else set()
    for decorator in getattr(statement, "decorator_list", []):
        if ast.unparse(decorator).startswith("pytest.mark.usefixtures("):
            fixtures |= set(map(ast.literal_eval, decorator.args))
    return fixtures | (_names(statement, ast.Load) - _names(statement, ast.Store))


def _names(statement: ast.AST, context: type) -> set[str]:
    names = (node for node in ast.walk(statement) if isinstance(node, ast.Name))
    return {name.id for name in names if isinstance(name.ctx, context)}


def redirect_imports(source: str, moved: dict[str, str]) -> str:
    """Replace the imports of private names that no longer exist, or none of the module's tests could run.

    `moved` has the new paths of some. All lines keep their numbers.
    """
    lines = source.split("\n")
    for statement in ast.parse(source).body:
        if not isinstance(statement, ast.ImportFrom):
            continue
        private = [alias for alias in statement.names if _is_private(statement, alias)]
        # A moved module may still exist as a stand-in for old pickles, where a patch has no effect.
        missing = [
            alias
            for alias in private
            if f"{statement.module}.{alias.name}" in moved or not _exists(statement.module, alias.name)
        ]
        if not missing:
            continue
        imports = [
            _replace_import(statement.module, alias, moved)
            if alias in missing
            else f"from {statement.module} import {ast.unparse(alias)}"
            for alias in statement.names
        ]
        padding = [""] * (statement.end_lineno - statement.lineno)
        lines[statement.lineno - 1 : statement.end_lineno] = ["; ".join(imports), *padding]
    return "\n".join(lines)


def _exists(module: str, name: str) -> bool:
    try:
        return hasattr(__import__(module, fromlist=[name]), name)
    except ImportError:
        return False


def _replace_import(module: str, alias: ast.alias, moved: dict[str, str]) -> str:
    path = f"{module}.{alias.name}"
    variable = alias.asname or alias.name
    if path not in moved:
        return f"{variable} = __import__('private_names').Vanished({path!r})"
    new_module, _, new_name = moved[path].rpartition(".")
    return f"from {new_module} import {new_name} as {variable}"


class Vanished:
    """Stands for a private name that no longer exists, and skips the test that uses it.

    A module that uses it during its import fails instead, so that no file drops out unnoticed.
    """

    def __init__(self, path: str) -> None:
        self.path = path

    def __call__(self, *_, **__):
        import pytest  # noqa: PLC0415 - workers import this module, too

        pytest.skip(VANISHED + self.path)

    def __getattr__(self, name: str):
        if name.startswith(("__", "_pytest", "_fixture", "pytest")):  # pytest inspects each global
            raise AttributeError(name)
        self()
