"""What a module's source imports and assigns."""

from __future__ import annotations

import ast
import functools
import sys
from collections.abc import Iterator
from importlib.util import resolve_name
from types import ModuleType

from coterie._base.inspection.sources import list_nodes, read_source, syntax_tree
from coterie._serialization.script import is_guard

#: The parts of a dotted name, such as ``config.options``.
Dotted = tuple[str, ...]


class Assignments:
    """The assignments in one module. Dotted names begin with the full name of the module that they belong to."""

    def __init__(self, module: str, source: str) -> None:
        self._module = module
        tree = syntax_tree(source)
        #: The full name of each imported name.
        self.imports = dict(self._find_imports(tree))
        #: What the module assigns in other modules, in functions, and under its guard.
        self.assigned: set[Dotted] = set()
        #: What it calls only for the effect, such as ``options.update``.
        self.called: set[Dotted] = set()
        for statement in tree.body:
            if module == "__main__" or not is_guard(statement):
                self._visit(statement)

    def _visit(self, statement: ast.AST) -> None:
        """Record a statement. This does not recurse, because a long formula is a deep tree."""
        own = tuple(self._module.split("."))
        # Inside a function, `shared` has the names that it declares global.
        pending: list[tuple[ast.AST, bool, set[str] | None]] = [(statement, not is_guard(statement), None)]
        while pending:
            node, is_import, shared = pending.pop()
            match node:
                case ast.FunctionDef() | ast.AsyncFunctionDef():
                    is_import = False
                    shared = set()
                case ast.Global(names) if shared is not None:
                    shared.update(names)
                case ast.Expr(ast.Call(function)):
                    self.called.add(self._resolve(function))
                case ast.Name(name, ast.Store()) if not is_import and (shared is None or name in shared):
                    self.assigned.add((*own, name))
                case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                    dotted = self._resolve(node)
                    if dotted and not (is_import and dotted[: len(own)] == own):
                        self.assigned.add(dotted)
                case _:
                    pass
            pending += [(child, is_import, shared) for child in reversed([*ast.iter_child_nodes(node)])]

    def _resolve(self, node: ast.AST) -> Dotted:
        """Return the dotted name of an expression, or nothing. A constant key counts as an attribute."""
        names: list[str] = []
        while True:
            match node:
                case ast.Name(name):
                    return *self.imports.get(name, f"{self._module}.{name}").split("."), *reversed(names)
                case ast.Attribute(node, name) | ast.Subscript(node, ast.Constant(str(name))):
                    names.append(name)
                case ast.Subscript(node) | ast.Call(node):
                    pass
                case _:
                    return ()

    def _find_imports(self, tree: ast.AST) -> Iterator[tuple[str, str]]:
        package = getattr(sys.modules.get(self._module), "__package__", None) or ""
        for node in list_nodes(tree):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    root = alias.name.partition(".")[0]
                    yield (alias.asname, alias.name) if alias.asname else (root, root)
            elif isinstance(node, ast.ImportFrom) and node.level <= package.count(".") + bool(package):
                from_module = resolve_name("." * node.level + (node.module or ""), package)
                yield from (
                    (alias.asname or alias.name, f"{from_module}.{alias.name}") for alias in node.names
                )


def read_assignments(module: str) -> Assignments:
    """Return the assignments of an imported module."""
    return _analyze_source(module, read_source(module))


_analyze_source = functools.lru_cache(4096)(Assignments)


def split_module(dotted: Dotted) -> tuple[str, Dotted]:
    """Split a dotted name into the innermost imported module and the rest. Both are empty if there is no module."""
    for length in range(len(dotted), 0, -1):
        if type(sys.modules.get(module := ".".join(dotted[:length]))) is ModuleType:
            return module, dotted[length:]
    return "", ()
