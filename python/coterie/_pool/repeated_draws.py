"""Fails a map if two copies of its function draw the same numbers from a random generator in the closure.

Each chunk gets a copy of the function, and so of the generator. The first copy that draws creates a file in the map's
temporary directory, and a copy that finds the file there raises an error. The workers of a cluster share no directory,
so they report their first draws with their results.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import shutil
import tempfile
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from coterie._pool.functions import Function
from coterie._serialization.generators import bit_generator, digest, global_generators
from coterie.exceptions import ConfigError


class ResultWithDraws(NamedTuple):
    """The result of an item, and the generators from which it drew first: their classes' names, by position."""

    result: object
    generators: dict[int, str]

    def __repr__(self) -> str:
        return repr(self.result)  # for the error about a result that cannot be pickled


class ReportingFunction:
    """A map's function, and the generators that it holds. Both are pickled together, so each copy watches its own."""

    def __init__(self, function: Function, generators: list[object]) -> None:
        self._function = function
        self._generators = generators
        # In a worker: the generators that have not changed yet, by their positions.
        self._unchanged: dict[int, _Watch] | None = None

    def __call__(self, *args: object) -> object:
        if self._unchanged is None:
            # A global generator is sent by name, so the worker has no copy of it.
            own = global_generators()
            self._unchanged = {
                position: _Watch(each) for position, each in enumerate(self._generators) if each not in own
            }
        result = self._function(*args)
        drawn = {}
        for position, watch in list(self._unchanged.items()):
            if watch.is_reseeded():
                del self._unchanged[position]
            elif watch.has_changed():
                drawn[position] = type(self._generators[position]).__name__
                del self._unchanged[position]
        return self._report(ResultWithDraws(result, drawn)) if drawn else result

    def _report(self, drawn: ResultWithDraws) -> object:
        return drawn


class WatchedFunction(ReportingFunction):
    """The function for workers on this machine, whose copies record their draws in a directory."""

    def __init__(self, function: Function, generators: list[object]) -> None:
        super().__init__(function, generators)
        self._directory = tempfile.mkdtemp(prefix="coterie-draws-")
        weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)

    def _report(self, drawn: ResultWithDraws) -> object:
        for position, name in drawn.generators.items():
            try:
                # The directory is gone if the program has dropped the map.
                with contextlib.suppress(FileNotFoundError):
                    os.close(os.open(f"{self._directory}/{position}", os.O_CREAT | os.O_EXCL, 0o600))
            except FileExistsError:
                raise repetition_error(name) from None
        return drawn.result


def repetition_error(generator: str) -> ConfigError:
    return ConfigError(
        "items of this map have drawn the same random numbers, because each chunk gets a copy of the "
        f"{generator} in the function's closure. Give each item its own generator or seed, as in "
        "pool.map(function, rng.spawn(count))"
    )


class _Watch:
    """Tells whether a generator has left its state, and whether a new seed has caused that."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator
        self._is_reseeded = False
        if isinstance(generator, random.Random):
            for name in ("seed", "setstate"):
                setattr(generator, name, functools.partial(self._reseed, getattr(generator, name)))
        elif hasattr(generator, "seed"):
            # `RandomState.seed` drops the seed sequence, so make sure that there is one.
            bits = bit_generator(generator)
            state = bits.state
            type(bits).__init__(bits, 0)
            bits.state = state
        self._stream = self._identify_stream()
        self._digest = digest(generator)

    def has_changed(self) -> bool:
        return digest(self._generator) != self._digest

    def is_reseeded(self) -> bool:
        return self._is_reseeded or self._identify_stream() != self._stream

    def _reseed(self, method: Callable[..., None], *args: object, **kwargs: object) -> None:
        self._is_reseeded = True
        method(*args, **kwargs)

    def _identify_stream(self) -> object:
        """Return the parts of a NumPy generator's state that a seed sets, and that drawing leaves alone."""
        if isinstance(self._generator, random.Random):
            return None
        bits = bit_generator(self._generator)
        state = bits.state["state"]
        key = state["key"].tolist() if "counter" in state else state.get("inc")  # Philox, or else PCG
        return bits._seed_seq is None, key  # noqa: SLF001 - older NumPy has no public way
