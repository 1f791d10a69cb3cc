"""Print the public names of the installed package as JSON, for the test that released names still exist.

Run it with each release: python scripts/public_names.py > tests/data/public-names-COMMIT.json
"""

from __future__ import annotations

import importlib
import inspect
import json
import pkgutil
from typing import Any

import coterie


def parameters(function: Any) -> dict[str, list[str]] | None:
    """The names of the parameters that a call may give by position, and of those that need a keyword."""
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None  # a compiled function without a signature
    positional = [one.name for one in found if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    keyword = [one.name for one in found if one.kind is one.KEYWORD_ONLY]
    return {"keyword": keyword, "positional": [name for name in positional if name not in ("self", "cls")]}


def described(thing: Any) -> dict[str, Any]:
    """The fields and methods of a class, or the parameters of a function."""
    if not inspect.isclass(thing):
        return {"call": call} if callable(thing) and (call := parameters(thing)) else {}
    fields, methods = set[str](), {}
    if "__init__" in vars(thing) or "__new__" in vars(thing):
        methods["__init__"] = parameters(thing)
    for base in inspect.getmro(thing):
        if base.__module__.split(".")[0] != "coterie":
            continue
        fields |= {name for name in vars(base).get("__annotations__", ()) if not name.startswith("_")}
        for name, member in vars(base).items():
            if name.startswith("_"):
                continue
            if callable(getattr(thing, name)) and not inspect.isclass(member):
                # The first parameter of a plain function is the object, whatever its name.
                method = member.__get__(thing) if inspect.isfunction(member) else getattr(thing, name)
                methods.setdefault(name, parameters(method))
            else:
                fields.add(name)
    return {"fields": sorted(fields), "methods": methods}


def main() -> None:
    """Print the names of all public modules."""
    modules = [module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.")]
    names = {}
    for module in ["coterie", *modules]:
        if any(part.startswith("_") for part in module.split(".")):
            continue
        found = importlib.import_module(module)
        public = getattr(found, "__all__", [name for name in dir(found) if not name.startswith("_")])
        names[module] = {name: described(getattr(found, name)) for name in public}
    print(json.dumps(names, indent=1, sort_keys=True))


if __name__ == "__main__":
    main()
