"""The options of a pool, and their checks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from multiprocessing.context import BaseContext
from typing import TYPE_CHECKING, Any, NoReturn, Self, dataclass_transform

from coterie._pool import cpus
from coterie._pool.progress import Watcher
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._pool.starters.interpreters import Interpreter

# The upper bound for settings such as byte sizes and thread counts. It exceeds the capacity of any machine.
_SANE = 1 << 47
_SIZES = ("retries", "memory_limit", "blas_threads")
# How deeply pools may be nested.
_DEPTH_MAX = 3


@dataclass_transform(kw_only_default=True, frozen_default=True)
class _Frozen:
    """A frozen record whose fields type checkers see. A dataclass or a named tuple takes milliseconds to load."""

    def __init__(self, **fields: object) -> None:
        vars(self).update(fields)

    def __setattr__(self, name: str, _: object) -> NoReturn:
        raise AttributeError(f"{name} cannot be changed")


class Conventions(_Frozen):
    """How the library that a pool stands in for treats the program's state."""

    #: The call that takes `settings`, with ``{}`` in its place, for error messages.
    call: str
    #: Whether programs expect workers to keep the state of their start: globals, a random seed, connections.
    inherits_state: bool = False
    #: Whether the script's functions carry their globals even to workers that have imported the script.
    copies_script: bool = False
    #: Whether tasks can return all that cloudpickle can pickle.
    returns_by_value: bool = False


MULTIPROCESSING = Conventions(call="Pool(..., {})", inherits_state=True)
FUTURES = Conventions(call="Executor(..., {})", inherits_state=True)
DASK_BAG = Conventions(call="compute({})", copies_script=True)
LOKY = Conventions(call="joblib.parallel_config(backend='coterie', {})", returns_by_value=True)


class PoolOptions(_Frozen):
    """The arguments of `Pool`, and the attributes by which its subclasses differ."""

    processes: int | None
    initializer: Callable[..., object] | None
    initargs: tuple[object, ...]
    maxtasksperchild: int | None
    context: BaseContext | None
    backend: str
    retries: int
    task_timeout: float | None
    memory_limit: int | None
    seed: int | None
    progress: bool | Watcher | None
    name: str | None
    engine: object
    resources: Mapping[str, float] | None
    blas_threads: int | None
    logs: bool
    keep_workers: bool
    whole_chunks: bool
    #: True if `settings=` is not given.
    settings: bool | tuple[str, ...]
    is_executor: bool
    conventions: Conventions
    interpreter: Interpreter | None

    def without_engine(self) -> Self:
        """Return a copy that does not keep the user's client of a cluster open."""
        fields: dict[str, Any] = vars(self) | {"engine": None}
        return type(self)(**fields)


def _has(method: str) -> Callable[[object], bool]:
    return lambda value: hasattr(value, method)


def _is_positive_int(value: object) -> bool:
    return isinstance(value, int) and value > 0


def _is_amounts(value: object) -> bool:
    return isinstance(value, Mapping) and all(
        isinstance(name, str) and isinstance(amount, (int, float)) and amount >= 0
        for name, amount in value.items()
    )


# The rules for settings that are not None, as tuples of name, check, error class and message. Settings that also exist
# in multiprocessing raise the same errors as they do there.
_RULES: tuple[tuple[str, Callable[[Any], bool], type[Exception], str], ...] = (
    *((name, _has("__index__"), ConfigError, "an int") for name in ("processes", "seed", *_SIZES)),
    ("task_timeout", _has("__float__"), ConfigError, "a number of seconds"),
    ("task_timeout", lambda value: value > 0, ConfigError, "positive"),
    ("context", _has("get_start_method"), ConfigError, "one like multiprocessing.get_context('spawn')"),
    ("progress", lambda value: type(value) is bool or callable(value), ConfigError, "a bool or a function"),
    ("whole_chunks", lambda value: type(value) is bool, ConfigError, "a bool"),
    ("resources", _is_amounts, ConfigError, "a mapping of names to amounts, like {'GPU': 1}"),
    ("backend", lambda value: value in ("process", "thread"), ConfigError, "'process' or 'thread'"),
    *((name, lambda value: 0 <= value < _SANE, ConfigError, "0 or more") for name in _SIZES),
    ("processes", lambda value: value >= 1, ValueError, "Number of processes must be at least 1"),
    ("maxtasksperchild", _is_positive_int, ValueError, "maxtasksperchild must be a positive int or None"),
    ("initializer", callable, TypeError, "initializer must be a callable"),
)
# The settings that are not supported with threads, and those that are not supported on a cluster.
_NOT_FOR_THREADS = {"task_timeout": "a thread cannot be ended", "seed": "threads share one random generator"}
_NOT_FOR_CLUSTERS = ("backend", "context", "maxtasksperchild", "task_timeout", "memory_limit", "blas_threads")


def check_options(options: PoolOptions) -> None:
    """Raise the error of the first option that is wrong."""
    given = vars(options)
    for name, is_valid, error, text in _RULES:
        if given[name] is not None and not is_valid(given[name]):
            raise error(f"{name} must be {text}, not {given[name]!r}" if error is ConfigError else text)
    for name, why in _NOT_FOR_THREADS.items():
        if options.backend == "thread" and given[name] is not None:
            raise ConfigError(f"{name} needs processes: {why}")
    for name in _NOT_FOR_CLUSTERS:
        if options.engine is not None and given[name] not in (None, "process"):
            raise ConfigError(f"{name} is for workers on this machine; it cannot be combined with engine=")
    if options.whole_chunks and (options.backend == "thread" or options.engine is not None):
        raise ConfigError(
            "whole_chunks needs worker processes on this machine: leave it out for threads and engine="
        )
    if options.resources is not None and options.engine is None:
        raise ConfigError("resources are those of a cluster's workers; they need engine=")
    _check_process()


def parse_memory_limit(limit: int | str | None) -> int | None:
    """Return a memory limit in bytes."""
    if not isinstance(limit, str):
        return limit
    from coterie._base.sizes import parse_bytes  # seldom needed

    try:
        return parse_bytes(limit)
    except (ValueError, OverflowError):
        raise ConfigError(f"memory_limit must be bytes, or an amount like '64 MiB', not {limit!r}") from None


def parse_settings(settings: bool | Iterable[str]) -> bool | tuple[str, ...]:
    """Check the argument `settings`."""
    if isinstance(settings, bool):
        return settings
    from coterie._serialization.settings.named import parse_selection  # seldom needed

    return parse_selection(settings)


def _check_process() -> None:
    """Raise an error if this process cannot have a pool."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and any(map(monkey.is_module_patched, ("threading", "socket"))):
        raise ConfigError(
            "pools do not work after gevent's monkey.patch_all(): use concurrent.futures.ProcessPoolExecutor there, or a "
            "server with threads, like gunicorn -k gthread"
        )
    if cpus.depth >= _DEPTH_MAX:
        raise ConfigError(
            f"pools are nested too deeply: at most {_DEPTH_MAX} levels are allowed, because each multiplies the processes"
        )
