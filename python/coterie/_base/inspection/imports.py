"""The modules that code imports."""

from __future__ import annotations

import dis
import itertools
from importlib.util import resolve_name
from types import CodeType


def find_imports(code: CodeType, package: str | None) -> list[str]:
    """Return the full names of all that `code` and its functions may import. Stored fingerprints depend on the order."""
    inner = (each for each in code.co_consts if isinstance(each, CodeType))
    names = [name for each in inner for name in find_imports(each, package)]
    if dis.opmap["IMPORT_NAME"] not in code.co_code[::2]:
        return names
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for level, members, step in zip(steps, steps[1:], steps[2:], strict=False):
        if step.opname == "IMPORT_NAME":
            try:
                module = resolve_name("." * level.argval + step.argval, package)
            except ImportError:  # the statement would fail too
                continue
            names += with_packages(module)
            names += [f"{module}.{member}" for member in members.argval or ()]
    return names


def with_packages(module: str) -> list[str]:
    """Return the names of a module's packages, from the outermost, and then its own."""
    return [*itertools.accumulate(module.split("."), "{}.{}".format)]
