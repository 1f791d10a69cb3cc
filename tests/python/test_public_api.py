"""Every public name is declared in `__all__`, exists, and is documented."""

from __future__ import annotations

import dataclasses
import inspect
import pickle
import re
import typing
from types import ModuleType

import pytest

import coterie
import coterie.exceptions
from coterie import _coterie
from support.programs import output_of


def test_all_lists_exactly_the_public_names(public_module: ModuleType) -> None:
    declared: list[str] = public_module.__all__
    assert len(declared) == len(set(declared)), "__all__ names something twice"
    for name in declared:
        getattr(public_module, name)  # loads names that are imported lazily
    assert set(declared) == set(names_of(public_module))


def test_every_public_name_is_documented_with_an_example(public_module: ModuleType) -> None:
    assert public_module.__doc__
    bare = []
    for name in public_module.__all__:
        thing = getattr(public_module, name)
        # Names from other packages are documented there.
        if not callable(thing) or (thing.__module__ or "").split(".")[0] != "coterie":
            continue
        # The example of a base class may stand for its subclasses, such as the messages of a protocol.
        kinds = thing.__mro__ if inspect.isclass(thing) else [thing]
        ours = [kind.__doc__ or "" for kind in kinds if kind.__module__.startswith("coterie")]
        if not thing.__doc__ or not any(">>> " in text for text in ours):
            bare.append(f"{name}: no docstring with an example")
        bare += [f"{name}.{method}: no docstring" for method in undocumented_methods(thing)]
    assert not bare


def test_the_type_hints_of_a_result_resolve() -> None:
    assert typing.get_type_hints(coterie.AsyncResult)


# Classes whose instances are never stored. They keep their own module, where `inspect.getsource` looks for them.
UNSTORED = {"AsyncResult", "Cluster", "Executor", "Future", "Member", "Pool"}


def test_classes_are_pickled_under_their_public_names(public_module: ModuleType) -> None:
    for name in public_module.__all__:
        kind = getattr(public_module, name)
        if inspect.isclass(kind) and kind.__module__.startswith("coterie"):
            if name in UNSTORED and "._" in kind.__module__:
                assert f"class {name}" in inspect.getsource(kind)
                continue
            assert "._" not in kind.__module__ or kind.__module__ == _coterie.__name__, kind
            assert pickle.loads(pickle.dumps(kind)) is kind
            if dataclasses.is_dataclass(kind) or issubclass(kind, tuple):
                assert not [hint for hint in typing.get_type_hints(kind).values() if isinstance(hint, str)]


@pytest.mark.slow
def test_values_are_sent_by_name_though_the_program_imports_only_the_package() -> None:
    program = """
import cloudpickle, coterie
with coterie.Cluster(1) as cluster, coterie.connect(cluster.url, secret=cluster.secret) as client:
    print(cloudpickle.dumps(type(client.status())))
"""
    pickled = output_of("-c", program)
    assert "coterie.client" in pickled
    assert "cloudpickle" not in pickled


def test_completion_offers_what_is_public(public_module: ModuleType) -> None:
    shown = {name for name in dir(public_module) if not name.startswith("_")}
    modules = {name for name in shown if inspect.ismodule(getattr(public_module, name))}
    assert shown - modules <= set(public_module.__all__)


def test_every_error_can_be_caught_from_the_package() -> None:
    names = coterie.exceptions.__all__
    assert len(names) >= 7
    assert not [
        name for name in names if getattr(coterie, name, None) is not getattr(coterie.exceptions, name)
    ]


def test_the_guard_sees_compiled_names() -> None:
    assert names_of(_coterie), "the compiled module seems empty"
    assert len(coterie.__all__) >= 7


def test_dir_shows_only_public_names() -> None:
    shown = {name for name in dir(coterie) if not name.startswith("_")}
    modules = {name for name in shown if inspect.ismodule(getattr(coterie, name))}
    assert shown - modules == set(coterie.__all__)
    assert modules >= {"balance", "exceptions", "ring"}


def test_the_version_is_one_of_the_scheme() -> None:
    assert re.fullmatch(r"\d+\.\d+\.\d+\S*", coterie.__version__)


def names_of(module: ModuleType) -> list[str]:
    """The names that users may rely on.

    These are the classes and functions without an underscore that the module defines, and, in a package, also
    those that it imports from its modules. Modules, constants and type aliases count if ``__all__`` names
    them.
    """
    is_package = hasattr(module, "__path__")
    names = []
    for name, thing in vars(module).items():
        if name.startswith("_") or name in ("Beat", "Heard"):  # only stored pickles name these two
            continue
        home = getattr(thing, "__module__", None) or ""
        is_ours = home == module.__name__ or (is_package and home.split(".")[0] == "coterie")
        is_defined = is_ours and (inspect.isclass(thing) or inspect.isroutine(thing))
        if is_defined or name in getattr(module, "__all__", ()):
            names.append(name)
    return names


def undocumented_methods(thing: object) -> list[str]:
    if not inspect.isclass(thing) or issubclass(thing, BaseException):
        return []
    members = inspect.getmembers(thing, lambda member: callable(member) or inspect.isdatadescriptor(member))
    public = [(name, member) for name, member in members if not name.startswith("_")]
    # A field has no docstring of its own: numpydoc describes it in the class, or in the base class that has the field.
    docs = "\n".join(each.__doc__ or "" for each in thing.__mro__)
    rows = re.findall(r"^ *(\w+(?:, \w+)*) : ", docs, flags=re.MULTILINE)
    fields = {field for row in rows for field in row.split(", ")}
    # Methods from other packages are documented there.
    ours = {name for each in thing.__mro__ if each.__module__.startswith("coterie") for name in vars(each)}
    return [name for name, member in public if name in ours - fields and not inspect.getdoc(member)]
