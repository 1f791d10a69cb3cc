"""Finds the code of modules without importing them, and the variables that code mutates."""

from __future__ import annotations

import dis
import functools
import importlib.util
import itertools
from importlib.machinery import PathFinder
from pathlib import Path
from types import CodeType

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", *_ATTRIBUTE_LOADS)
_MUTATING_METHODS = {"add", "append", "appendleft", "clear", "discard", "extend", "insert", "move_to_end"}
_MUTATING_METHODS |= {"pop", "popitem", "popleft", "remove", "setdefault", "update"}


def changes_in(code: CodeType) -> set[str]:
    """Return the names of the variables and attributes that `code` mutates, as in ``self.cache[key] = 1``."""
    names = {name for each in code.co_consts if isinstance(each, CodeType) for name in changes_in(each)}
    # The names whose values (or parts of them) are on the stack, each with its distance from the top.
    loaded = list[tuple[str, int]]()
    for step, following in itertools.pairwise(dis.get_instructions(code)):
        # Two `COPY` instructions in a row mean `x[key] += 1`, which duplicates the container and the key.
        if step.opname in ("STORE_SUBSCR", "DELETE_SUBSCR") or step.opname == following.opname == "COPY":
            names.update(name for name, depth in loaded if depth == 1)
        elif step.opname in _ATTRIBUTE_LOADS and step.argval in _MUTATING_METHODS:
            names.update(name for name, depth in loaded if depth == 0)
        effect = dis.stack_effect(step.opcode, step.arg, jump=False)
        loaded = [(name, depth + effect) for name, depth in loaded if depth + effect >= 0]
        if step.opname in _LOADS:
            loaded.append((step.argval, 0))
    return names


def file_of(module: str) -> str | None:
    """Return the source file of a module; None if there is none."""
    top, *parts = module.split(".")
    try:
        spec = importlib.util.find_spec(top)
    except (ImportError, ValueError):
        return None
    # Resolve one part at a time, because `importlib.util.find_spec` would import the parent packages of a dotted name.
    for part in parts:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return spec.origin if spec and spec.origin and spec.origin.endswith(".py") else None


@functools.cache
def code_in(path: str) -> CodeType | None:
    """Return the code of a source file as this process has first seen it; None if it cannot be compiled."""
    try:
        return compile(Path(path).read_bytes(), path, "exec", dont_inherit=True)
    except (OSError, SyntaxError, ValueError):
        return None
