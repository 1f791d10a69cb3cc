"""Each public name of each release still exists, and can be called as in that release."""

from __future__ import annotations

import inspect
import json
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

# By release, module and name: the fields, the methods and their parameters. `scripts/public_names.py` writes them.
RELEASES = {
    file.stem.removeprefix("public-names-"): json.loads(file.read_text())
    for file in sorted((Path(__file__).parents[1] / "data").glob("public-names-*.json"))
}
# These take their arguments in the order of dask and NumPy now, which the release before did not.
AS_IN_DASK = {
    "Array.__init__",  # it took a node of the private engine, which no program could make
    "Array.astype",
    "Array.map_overlap",
    "Array.moment",
    "Array.rechunk",
    "array",
    "Generator.choice",
    "RandomState.choice",
}


@pytest.mark.parametrize(
    ("release", "module"), [(release, module) for release, names in RELEASES.items() for module in names]
)
def test_each_name_of_a_release_is_there_and_takes_what_it_took(release: str, module: str) -> None:
    present, broken = import_module(module), list[str]()
    for name, then in RELEASES[release][module].items():
        thing = getattr(present, name, ...)
        if thing is ...:
            broken.append(f"{name} is gone")
            continue
        if "call" in then:
            broken += missing(name, thing, then["call"])
        fields = {*dir(thing), *declared(thing)}
        broken += [f"{name}.{field} is gone" for field in then.get("fields", ()) if field not in fields]
        for method, parameters in then.get("methods", {}).items():
            found = getattr(thing, method, None)
            if inspect.isfunction(inspect.getattr_static(thing, method, None)):
                found = found.__get__(thing)  # its first parameter is the object, whatever its name
            if found is None:
                broken.append(f"{name}.{method} is gone")
            # Only clients make objects that begin with a client's `core`; no program calls these methods.
            elif parameters is not None and parameters["positional"][:1] != ["core"]:
                broken += missing(f"{name}.{method}", found, parameters)
    broken = [line for line in broken if line.split("(")[0] not in AS_IN_DASK]
    assert not broken, "\n".join(broken)


def declared(thing: Any) -> set[str]:
    """The attributes that a class and its bases annotate."""
    bases = inspect.getmro(thing) if inspect.isclass(thing) else ()
    return {field for base in bases for field in vars(base).get("__annotations__", ())}


def missing(name: str, function: Any, then: dict[str, list[str]]) -> list[str]:
    """The differences that would break a call written for that release."""
    try:
        now = inspect.signature(function).parameters
    except (TypeError, ValueError):
        return []  # a compiled function without a signature
    kinds = {parameter.kind for parameter in now.values()}
    positional = [
        key
        for key, parameter in now.items()
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    positional = [key for key in positional if key not in ("self", "cls")]
    broken = []
    if (
        inspect.Parameter.VAR_POSITIONAL not in kinds
        and positional[: len(then["positional"])] != then["positional"]
    ):
        broken.append(f"{name}({', '.join(positional)}) was {name}({', '.join(then['positional'])})")
    if inspect.Parameter.VAR_KEYWORD not in kinds:
        broken += [f"{name}(…, {key}=) is gone" for key in then["keyword"] if key not in now]
    return broken


def test_the_guard_sees_names() -> None:
    assert [sum(map(len, names.values())) > 150 for names in RELEASES.values()] == [True, True]
    assert missing("f", lambda a, *, b: (a, b), {"positional": ["b"], "keyword": ["c"]}) != []
