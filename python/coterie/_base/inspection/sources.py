"""Source text and syntax trees."""

from __future__ import annotations

import ast
import functools
import linecache
import sys

from coterie._base.inspection.objects import read_namespace


def read_source(module: str) -> str:
    """Return the source of an imported module, or "" if it has none."""
    namespace = read_namespace(sys.modules.get(module))
    return "".join(linecache.getlines(namespace.get("__file__") or "", namespace))


def read_tree(file: str) -> ast.Module:
    """Return the syntax tree of a file. That of generated code is empty."""
    # Early releases of Python 3.13 store the source of `python -c` under the name that all generated code has.
    return syntax_tree("" if file == "<string>" else "".join(linecache.getlines(file)))


@functools.lru_cache(1024)
def syntax_tree(source: str) -> ast.Module:
    """Parse source text. The tree is empty if the text is too deeply nested, or no longer Python."""
    try:
        return ast.parse(source)
    except (RecursionError, SyntaxError, ValueError):
        return ast.Module([], [])
