"""Finds the arguments of a simulated test: its simulation, its set-ups, pytest's fixtures, and those of decorators."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Generator, Mapping, Sequence
from inspect import Parameter
from typing import Any

from coterie.exceptions import ConfigError

_VARIABLE = Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD


class Arguments:
    """The parameters of a test and of its set-ups."""

    def __init__(self, test: Callable[..., object], setups: Sequence[Callable[..., object]] = ()) -> None:
        self._test = test
        self._signature = inspect.signature(test)
        if "world" not in self._signature.parameters:
            raise ConfigError(f"{test.__qualname__} needs a parameter `world`, which receives the simulation")
        self._setups = {setup.__name__: _function_of(setup) for setup in setups}
        known = {"world", *self._setups}
        own = [it for name, it in self._signature.parameters.items() if name not in known]
        wanted = {name: None for setup in self._setups.values() for name in _required_by(setup)}
        more = [
            Parameter(name, Parameter.KEYWORD_ONLY)
            for name in wanted
            if name not in (*known, *self._signature.parameters)
        ]
        #: The parameters that pytest fills.
        self.shown = self._signature.replace(parameters=sorted([*own, *more], key=lambda it: it.kind))

    def bind(self, args: Sequence[object], named: Mapping[str, object]) -> dict[str, Any]:
        """Return the given arguments by their names. A decorator such as `mock.patch` may add the others."""
        bind = self.shown.bind_partial if hasattr(self._test, "__wrapped__") else self.shown.bind
        return dict(bind(*args, **named).arguments)

    def call(self, world: object, given: Mapping[str, Any], teardown: contextlib.ExitStack) -> object:
        """Run the set-ups and the test. The rest of a set-up that yields is added to `teardown`."""
        __tracebackhide__ = True
        values = {**given, "world": world}
        for name, setup in self._setups.items():
            if missing := [it for it in _required_by(setup) if it not in values]:
                raise ConfigError(f"the set-up {name} needs {missing[0]}: list that one before it")
            value = setup(**{it: values[it] for it in _required_by(setup)})
            if isinstance(generator := value, Generator):
                value = next(generator)
                teardown.callback(next, generator, None)
            values[name] = value
        # `world` may be at any position, such as after `self`. After a parameter without a value, names are used.
        call = self._signature.bind_partial()
        call.arguments.update((name, values[name]) for name in self._signature.parameters if name in values)
        return self._test(*call.args, **call.kwargs)


def _function_of(setup: Any) -> Callable[..., object]:
    """Return a set-up's function, also that of a pytest fixture, which refuses to be called."""
    is_fixture = type(setup).__module__.startswith("_pytest") or hasattr(setup, "_pytestfixturefunction")
    function: Callable[..., object] = setup.__wrapped__ if is_fixture else setup
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigError(
            f"the set-up {setup.__name__} is asynchronous: use a plain function, which may call asyncio.run"
        )
    return function


def _required_by(function: Callable[..., object]) -> list[str]:
    parameters = inspect.signature(function).parameters.values()
    return [it.name for it in parameters if it.default is it.empty and it.kind not in _VARIABLE]
