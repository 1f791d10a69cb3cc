"""Lets public modules export the names that private modules define."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, TypeVar

_Named = TypeVar("_Named", bound=Callable[..., object])


def public(module: str) -> Callable[[_Named], _Named]:
    """Make a class or function print and pickle under its name in a public module, so that its file can move.

    The public module must be loaded whenever the class is; otherwise cloudpickle sends the class by value. A side
    effect of this decorator is that `inspect.getsource` finds the methods of the class, but not the class itself. So do
    not use it on a class whose instances are never stored, such as `Pool`.
    """

    def publish(thing: _Named) -> _Named:
        if isinstance(thing, type):
            _bind_annotations(thing)
        thing.__module__ = module
        return thing

    return publish


def _bind_annotations(kind: type) -> None:
    """Bind string annotations to the class's own module, or `typing.get_type_hints` would search the public one."""
    from typing import ForwardRef  # since Python 3.14, this loads the `ast` module

    annotations = kind.__annotations__
    for name, hint in annotations.items():
        text = hint.__forward_arg__ if isinstance(hint, ForwardRef) else hint
        if isinstance(text, str):
            annotations[name] = ForwardRef(text, module=kind.__module__, is_class=True)


def publish_classes(package: str) -> None:
    """Apply `public` to each class in a package's ``__all__`` that one of its private modules defines."""
    for name in sys.modules[package].__all__:
        kind = getattr(sys.modules[package], name)
        if isinstance(kind, type) and kind.__module__.startswith(f"{package}._"):
            public(package)(kind)


def import_on_use(module: str, defining_modules: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for `module`, which imports each name on first use from its module in `defining_modules`."""

    def load(name: str) -> object:
        if name not in defining_modules:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        value = getattr(import_module(defining_modules[name]), name)
        setattr(sys.modules[module], name, value)
        return value

    return load
