"""Runs the hooks around an enqueue, which fill the headers of its jobs."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from coterie.tasks._store import JobStore

# The most characters of all names and values that hooks set.
_HEADERS_MAX = 8192


class Enqueuing(NamedTuple):
    """An enqueue in progress."""

    headers: dict[str, str]
    #: Told of the ids of the jobs, once they are stored.
    note_stored: Callable[[Sequence[str]], object] = len


_WITHOUT_HOOKS = contextlib.nullcontext(Enqueuing({}))


def enqueuing(
    store: JobStore, task: str, batch: int | None = None
) -> contextlib.AbstractContextManager[Enqueuing]:
    """Surround the enqueue of one job, or of a `batch` of so many."""
    return _within_hooks(store, task, batch) if store.enqueue_hooks or store.is_traced else _WITHOUT_HOOKS


@contextlib.contextmanager
def _within_hooks(store: JobStore, task: str, batch: int | None) -> Iterator[Enqueuing]:
    result = Enqueuing({})
    with contextlib.ExitStack() as stack:
        if store.is_traced:
            from coterie.tasks._program.tracing import sending

            result = result._replace(
                note_stored=stack.enter_context(sending(store, task, result.headers, batch))
            )
        traced = _size_of(result.headers)  # a request's baggage is not the hooks' fault
        for hook in store.enqueue_hooks:
            _enter(stack, hook(task, result.headers))
        _check(result.headers, traced)
        yield result


def _enter(stack: contextlib.ExitStack, value: Any) -> None:
    """Start what a hook has returned, if that is a generator or a context manager."""
    manager = contextlib.contextmanager(lambda: value)() if inspect.isgenerator(value) else value
    if isinstance(manager, contextlib.AbstractContextManager):
        manager.__enter__()

        @stack.push
        def leave(*error: Any) -> None:  # it returns None, so no hook can hide an exception
            manager.__exit__(*error)

    elif isinstance(value, dict):
        raise TypeError(
            "an around_enqueue hook has returned a dict: let it change its argument `headers` instead"
        )


def _check(headers: dict[Any, Any], exempt: int) -> None:
    for name, value in headers.items():
        if not (isinstance(name, str) and isinstance(value, str)):
            raise TypeError(
                f"the header {name!r} has a value of type {type(value).__qualname__}: set only texts"
            )
    if (size := _size_of(headers) - exempt) > _HEADERS_MAX:
        raise ValueError(
            f"the headers have {size:,} characters, and the limit is {_HEADERS_MAX:,}: pass large values as arguments"
        )


def _size_of(headers: dict[str, str]) -> int:
    return sum(map(len, [*headers, *headers.values()]))
