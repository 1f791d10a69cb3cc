"""A `contextmanager` for blocks that run a user's code.

The standard library's assigns `__traceback__` to each exception that passes through. If the exception is a frozen
dataclass, that fails, and the user gets a `FrozenInstanceError` instead.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator, Iterator
from types import TracebackType
from typing import ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")


def contextmanager(function: Callable[P, Iterator[T]]) -> Callable[P, GeneratorContext[T]]:
    """Turn a generator function into a function that returns a context manager, as `contextlib` does."""

    @functools.wraps(function)
    def create(*args: P.args, **kwargs: P.kwargs) -> GeneratorContext[T]:
        return GeneratorContext(lambda: cast("Generator[T, None, None]", function(*args, **kwargs)))

    return create


class GeneratorContext(contextlib.AbstractContextManager[T], contextlib.ContextDecorator):
    """Runs a generator up to its `yield` before a block, and to its end after the block."""

    def __init__(self, new_generator: Callable[[], Generator[T, None, None]]) -> None:
        self._new_generator = new_generator
        self._generator = new_generator()

    def _recreate_cm(self) -> GeneratorContext[T]:
        """Return the context for one call of a decorated function. `ContextDecorator` calls this."""
        return GeneratorContext(self._new_generator)

    def __enter__(self) -> T:
        return next(self._generator)

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> bool | None:
        try:
            if error is None:
                next(self._generator)
            else:
                self._generator.throw(error)
        except StopIteration:
            return error is not None
        except BaseException as raised:
            # A generator turns a `StopIteration` that passes through it into a `RuntimeError`.
            may_be_converted = isinstance(error, StopIteration) and type(raised) is RuntimeError
            is_converted = may_be_converted and raised.__cause__ is error
            if error is None or not (raised is error or is_converted):
                raise
            error.with_traceback(trace)
            return False
        raise RuntimeError("the generator of a context manager has yielded twice")
