"""Detects which cell of a notebook runs: in IPython (Jupyter, Colab, VS Code) or in marimo."""

from __future__ import annotations

import sys
import threading

# A token for IPython's current cell. It is None until `cell` is first called under IPython.
_ipython_cell: object | None = None


def cell() -> object | None:
    """Return a token that changes each time a cell runs; None outside a notebook's cells."""
    if is_marimo():
        # marimo has no public hook, so this uses a private module. If that module is missing, pools in marimo
        # do not replace their workers when a new cell runs.
        contexts = sys.modules.get("marimo._runtime.context.types")
        is_kernel = threading.current_thread() is threading.main_thread()
        context = getattr(contexts, "safe_get_context", lambda: None)() if is_kernel else None
        return getattr(context, "execution_context", None)
    if _ipython_cell is None:
        shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
        if shell is not None:
            shell.events.register("pre_run_cell", _begin_cell)
            _begin_cell()
    return _ipython_cell


def is_marimo() -> bool:
    """Return whether this is marimo's kernel: a spawned process whose ``__main__`` cannot be imported again."""
    return "marimo" in sys.modules and "__marimo__" in vars(sys.modules["__main__"])


def _begin_cell(*_: object) -> None:
    global _ipython_cell  # noqa: PLW0603 - a process has one shell
    _ipython_cell = object()
