"""The program's script: what a new process defines when it imports the script and skips its ``__main__`` guard."""

from __future__ import annotations

import ast
import gc
import symtable
import sys
import threading
from importlib.util import find_spec
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from coterie._base.inspection.frames import callers
from coterie._base.inspection.sources import read_source, syntax_tree


class Guard(NamedTuple):
    """The line of ``if __name__ == "__main__":``, and the globals that the script sets before it."""

    line: int
    names: frozenset[str]


class Location(NamedTuple):
    """Where a new process finds the script. `module` is empty unless the script was run with ``-m``."""

    module: str
    path: str

    def load(self) -> None:
        """Import the script under multiprocessing's name for it, and make it this process's ``__main__``."""
        # multiprocessing keeps only a copy of the globals, so the script's functions would miss later assignments.
        main = ModuleType("__mp_main__")
        main.__file__ = self.path
        if self.module:
            spec: Any = find_spec(self.module)
            vars(main).update(__spec__=spec, __package__=spec.parent, __loader__=spec.loader)
            code = spec.loader.get_code(self.module)
        else:
            with open(self.path, "rb") as file:  # noqa: PTH123 - pathlib loads slowly
                code = compile(file.read(), self.path, "exec", dont_inherit=True)
        sys.modules.update(__main__=main, __mp_main__=main)
        exec(code, vars(main))  # noqa: S102 - an import


class Mirror:
    """Keeps a spawned worker's ``__main__`` equal to the globals of its functions, of which multiprocessing makes it a copy."""

    def __init__(self) -> None:
        self._main = vars(sys.modules["__main__"])
        self._known = self._main.copy()
        objects = gc.get_objects() if self._main.get("__name__") == "__mp_main__" else []
        namespaces = (each.__globals__ for each in objects if type(each) is FunctionType)
        self._original = next((each for each in namespaces if each.get("__name__") == "__mp_main__"), {})

    def update(self) -> None:
        """Repeat in each of the two what has been assigned in the other."""
        for source, target in ((self._original, self._main), (self._main, self._original)):
            items = source.copy().items()
            target.update({name: value for name, value in items if value is not self._known.get(name, self)})
        self._known = self._main.copy()


def locate_script() -> Location:
    """Return where this process's script is."""
    main = vars(sys.modules["__main__"])
    return Location(getattr(main.get("__spec__"), "name", ""), main.get("__file__") or "")


def find_running_guard() -> Guard:
    """Return the guard in whose block the script is now. Its line is 0 if no other process can import up to it."""
    if locate_script().module.endswith("__main__"):
        return Guard(0, frozenset())  # multiprocessing never imports the `__main__.py` of a package
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented, despite its name
    lines = [each.f_lineno for each in callers(frame) if each.f_code.co_name == "<module>"]
    source = read_source("__main__")
    for node in syntax_tree(source).body if lines else ():
        if _is_guard(node) and node.lineno <= lines[-1] <= (node.end_lineno or 0):
            before = symtable.symtable("\n".join(source.split("\n")[: node.lineno - 1]), "", "exec")
            names = {each.get_name() for each in before.get_symbols() if each.is_local()}
            return Guard(node.lineno, frozenset(names & vars(sys.modules["__main__"]).keys()))
    return Guard(0, frozenset())


def is_unconditional(name: str, lines: tuple[int, ...]) -> bool:
    """Return whether the script defines a name outside any block.

    `lines` has the first lines of a function and of those that it wraps. It is empty for a class.
    """
    body = syntax_tree(read_source("__main__")).body
    if not lines:
        return any(isinstance(node, ast.ClassDef) and node.name == name for node in body)
    functions = (node for node in body if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)))
    return any(node.name == name and lines == (node.lineno,) for node in functions)


def find_used_globals() -> set[str]:
    """Return the globals that the script's functions use, except for the functions that are running, like `main`."""
    main = vars(sys.modules["__main__"])
    running = {each.f_code.co_name for each in callers(sys._getframe()) if each.f_globals is main}  # noqa: SLF001 - documented, despite its name
    scopes = symtable.symtable(read_source("__main__"), "", "exec").get_children()
    guard = find_running_guard()
    names: set[str] = set()
    for scope in scopes:
        # A top-level comprehension has a scope too, but it has run already.
        if scope.get_name() not in running and ".0" not in scope.get_identifiers():
            # A function under the guard is sent by value, with the globals that the import lacks.
            is_late = 0 < guard.line < scope.get_lineno()
            names |= _find_globals(scope) & guard.names if is_late else _find_globals(scope)
    return names


def _find_globals(scope: symtable.SymbolTable) -> set[str]:
    names = {each.get_name() for each in scope.get_symbols() if each.is_global()}
    return names.union(*map(_find_globals, scope.get_children()))


def _is_guard(node: ast.AST) -> bool:
    """Return whether a statement is ``if __name__ == "__main__":``."""
    return isinstance(node, ast.If) and "__name__" in ast.unparse(node.test)
