"""Each public name of each release still exists, and can be called as in that release."""

from __future__ import annotations

import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import coterie.array as da


class Name(NamedTuple):
    """A line of a list of names, which `scripts/public_names.py` writes."""

    module: str
    name: str
    #: A field or a method, if the name is that of a class.
    attribute: str | None
    #: The text between the parentheses.
    parameters: str | None

    @classmethod
    def parse(cls, line: str) -> Name:
        match = re.fullmatch(r"([\w.]+):(\w+)(?:\.(\w+))?(?:\((.*)\))?", line)
        assert match, line
        return cls(*match.groups())


RELEASES = {
    file.stem.removeprefix("public-names-"): [Name.parse(line) for line in file.read_text().splitlines()]
    for file in sorted((Path(__file__).parents[1] / "data").glob("public-names-*.txt"))
}


@pytest.mark.parametrize(
    ("release", "module"),
    sorted({(release, name.module) for release in RELEASES for name in RELEASES[release]}),
)
def test_each_name_of_a_release_exists_and_accepts_the_same_arguments(release: str, module: str) -> None:
    broken = [problem for name in RELEASES[release] if name.module == module for problem in problems(name)]
    assert not broken, "\n".join(broken)


def problems(released: Name) -> list[str]:
    """What would break a program that uses a released name."""
    module, name, attribute, parameters = released
    thing = getattr(import_module(module), name, ...)
    if thing is ...:
        return [f"{name} is gone"]
    if attribute is None:
        return [] if parameters is None else missing(name, thing, parameters)
    title = f"{name}.{attribute}"
    if parameters is None:
        return [] if attribute in {*dir(thing), *declared(thing)} else [f"{title} is gone"]
    method = getattr(thing, attribute, None)
    if method is None:
        return [f"{title} is gone"]
    if inspect.isfunction(inspect.getattr_static(thing, attribute, None)):
        method = method.__get__(thing)  # its first parameter is the object, whatever its name
    # Only clients make objects that begin with a client's `core`; no program calls these methods.
    if parameters.partition(",")[0] in ("...", "core"):
        return []
    return missing(title, method, parameters)


def declared(thing: Any) -> set[str]:
    """The attributes that a class and its bases annotate."""
    bases = inspect.getmro(thing) if inspect.isclass(thing) else ()
    return {field for base in bases for field in vars(base).get("__annotations__", ())}


def missing(name: str, function: Any, then: str) -> list[str]:
    """The differences that would break a call written for the parameters of a release."""
    before_star, _, after_star = then.partition("*")
    positional_then = re.findall(r"\w+", before_star)
    keyword_then = re.findall(r"\w+", after_star)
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
    # `*args` takes the arguments after the named ones.
    wanted = positional_then[: len(positional) if inspect.Parameter.VAR_POSITIONAL in kinds else None]
    broken = []
    if positional[: len(wanted)] != wanted:
        broken.append(f"{name}({', '.join(positional)}) was {name}({', '.join(positional_then)})")
    if inspect.Parameter.VAR_KEYWORD not in kinds:
        broken += [f"{name}(…, {key}=) is gone" for key in keyword_then if key not in now]
    # A function may have a second signature; the calls in `CALLS` try those.
    return missing(name, function._earlier, then) if broken and hasattr(function, "_earlier") else broken


def test_the_guard_sees_names() -> None:
    assert [len(names) > 500 for names in RELEASES.values()] == [True] * 8
    assert len(missing("f", lambda a, *, b: (a, b), "b, *, c")) == 2
    assert missing("f", lambda a, *rest, **more: (a, rest, more), "b") != []


@pytest.mark.parametrize("line", ["Pond", "Pool.size", "Pool.drain()", "Pool.map(items)", "connect(address)"])
def test_the_guard_reports_each_kind_of_line(line: str) -> None:
    assert problems(Name.parse(f"coterie:{line}"))


X = da.from_array(np.arange(40.0).reshape(10, 4), chunks=(10, 2))


def scaled(block, function=np.sqrt):
    return function(block)


def generator():
    return da.random.default_rng(1)


# Calls in the form of release 0.2 and of release 0.3, each beside the same call with keywords.
CALLS = {
    "X.astype('f4', 'same_kind')": "X.astype('f4', casting='same_kind')",
    "X.astype('i2', 'unsafe', False)": "X.astype('i2')",
    "X.astype('f4', 'C', 'same_kind', True, False)": "X.astype('f4')",
    "X.moment(2, 0, True)": "X.moment(2, axis=0, keepdims=True)",
    "X.moment(2, 0, np.True_, ddof=1)": "X.moment(2, axis=0, keepdims=True, ddof=1)",
    "X.moment(2, 0, 'f4', True)": "X.moment(2, axis=0, dtype='f4', keepdims=True)",
    "X.moment(2, 0, None)": "X.moment(2, axis=0)",
    "X.rechunk(3, True)": "X.rechunk(3, balance=True)",
    "X.rechunk(3, 4)": "X.rechunk(3)",
    "X.rechunk(3, None, None, True)": "X.rechunk(3, balance=True)",
    "X.map_blocks(function=np.sqrt)": "np.sqrt(X)",
    "X.map_blocks(scaled, function=np.exp)": "np.exp(X)",
    "X.map_blocks(func=scaled, function=np.exp)": "np.exp(X)",
    "X.map_overlap(function=np.sqrt, depth=1, boundary=0)": "np.sqrt(X)",
    "X.map_overlap(scaled, 1, 0, True, function=np.exp)": "np.exp(X)",
    "da.array(a=[1, 2], dtype='f4')": "da.array(x=[1, 2], dtype='f4')",
    "da.array([1, 2], 'f4', 2)": "da.array([[1, 2]], dtype='f4')",
    "da.Array(X._state.node, X.chunks, X.dtype)": "X",
    "generator().choice(5, 12, True, None, 0, 4)": "generator().choice(5, 12, chunks=4)",
    "generator().choice(50, 12, False, None, 0, False)": "generator().choice(50, 12, False, shuffle=False)",
    "generator().choice(5, 12, True, None, 0, True, 4)": "generator().choice(5, 12, chunks=4)",
    "da.random.RandomState(1).choice(5, 12, True, None, 0, (6,))": "da.random.RandomState(1).choice(5, 12, chunks=6)",
}


@pytest.mark.parametrize("call", CALLS)
def test_calls_of_each_release_mean_what_they_meant(call: str) -> None:
    result, expected = eval(call), eval(CALLS[call])
    assert (result.chunks, result.dtype) == (expected.chunks, expected.dtype)
    np.testing.assert_allclose(result.compute(), expected.compute())


def test_a_casting_rule_by_position_is_kept() -> None:
    with pytest.raises(TypeError, match="according to the rule 'safe'"):
        X.astype("f4", "safe")
