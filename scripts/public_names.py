"""Compare the public names of the installed package with tests/data/public-names.txt; --write updates that file.

Each line is `module:name` or `module:Class.attribute`. The names of a function's parameters follow in parentheses, with
`*` before those that need a keyword. `(...)` stands for a compiled method without a signature.
"""

from __future__ import annotations

import argparse
import difflib
import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import coterie

LIST = Path("tests/data/public-names.txt")
UNKNOWN = "(...)"


def parameters(function: Any) -> str:
    """Return the names of a function's parameters, in parentheses."""
    try:
        declared = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return UNKNOWN
    positional = [
        one.name for one in declared if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)
    ]
    keyword = [one.name for one in declared if one.kind is one.KEYWORD_ONLY]
    names = [name for name in positional if name not in ("self", "cls")]
    if keyword:
        names += ["*", *keyword]
    return f"({', '.join(names)})"


def attributes(kind: type) -> list[str]:
    """Return the fields of a class, and its methods with their parameters."""
    fields = set[str]()
    methods = dict[str, str]()
    if "__init__" in vars(kind) or "__new__" in vars(kind):
        methods["__init__"] = parameters(kind)
    for base in inspect.getmro(kind):
        if base.__module__.split(".")[0] != "coterie":
            continue
        fields |= {name for name in vars(base).get("__annotations__", ()) if not name.startswith("_")}
        for name, member in vars(base).items():
            if name.startswith("_"):
                continue
            # The parameters of hashlib's functions depend on the version of Python.
            is_borrowed = getattr(getattr(kind, name), "__module__", None) == "_hashlib"
            if callable(getattr(kind, name)) and not inspect.isclass(member) and not is_borrowed:
                # The first parameter of a plain function is the object, whatever its name.
                method = member.__get__(kind) if inspect.isfunction(member) else getattr(kind, name)
                methods.setdefault(name, parameters(method))
            else:
                fields.add(name)
    return [*fields, *(name + signature for name, signature in methods.items())]


def lines(name: str, thing: Any) -> Iterator[str]:
    """Yield the line of a public name, and those of its attributes if it is a class."""
    if inspect.isclass(thing):
        yield name
        yield from (f"{name}.{attribute}" for attribute in attributes(thing))
    elif callable(thing) and parameters(thing) != UNKNOWN:
        yield name + parameters(thing)
    else:
        yield name


def all_lines() -> list[str]:
    """Return the lines of all public modules."""
    paths = [module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.")]
    listing = list[str]()
    for path in ["coterie", *paths]:
        if any(part.startswith("_") for part in path.split(".")):
            continue
        module = importlib.import_module(path)
        for name in getattr(module, "__all__", [name for name in dir(module) if not name.startswith("_")]):
            listing += lines(f"{path}:{name}", getattr(module, name))
    return sorted(listing)


def main() -> str | None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true")
    if parser.parse_args().write:
        LIST.write_text("".join(f"{line}\n" for line in all_lines()), encoding="utf-8")
        return None
    committed = LIST.read_text(encoding="utf-8").splitlines()
    changes = "\n".join(difflib.unified_diff(committed, all_lines(), n=0, lineterm=""))
    return f"{changes}\n{LIST} is out of date; `make fix` writes it" if changes else None


if __name__ == "__main__":
    raise SystemExit(main())
