"""Detects which cell of a notebook runs: in IPython (Jupyter, Colab, VS Code) or in marimo."""

from __future__ import annotations

import sys
import threading

# A token for IPython's current cell. It is None until `cell` is first called under IPython.
_ipython_cell: object | None = None


def cell() -> object | None:
    """Return a token that changes each time a cell runs; None outside a notebook's cells."""
    if is_marimo():
        is_kernel = threading.current_thread() is threading.main_thread()
        return getattr(_marimo_context(), "execution_context", None) if is_kernel else None
    if _ipython_cell is None:
        shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
        if shell is not None:
            shell.events.register("pre_run_cell", _begin_cell)
            _begin_cell()
    return _ipython_cell


def is_marimo() -> bool:
    """Return whether this is marimo's kernel: a spawned process whose ``__main__`` cannot be imported again."""
    return "marimo" in sys.modules and "__marimo__" in vars(sys.modules["__main__"])


def marimo_descriptor() -> int | None:
    """Return the descriptor of the connection from marimo's kernel to its server; None if there is none."""
    pipe = getattr(getattr(_marimo_context(), "stream", None), "pipe", None)
    return pipe.fileno() if pipe is not None and hasattr(pipe, "fileno") else None


def _marimo_context() -> object:
    # marimo has no public hook, so this uses a private module. If that module is missing, pools in marimo
    # do not replace their workers when a new cell runs.
    contexts = sys.modules.get("marimo._runtime.context.types")
    return getattr(contexts, "safe_get_context", lambda: None)()


def _begin_cell(*_: object) -> None:
    global _ipython_cell  # noqa: PLW0603 - a process has one shell
    _ipython_cell = object()
