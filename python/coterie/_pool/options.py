"""Checks the options of a pool, before any worker is started."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

from coterie._pool import cpus
from coterie.exceptions import ConfigError

# The upper bound for settings such as byte sizes and thread counts. It exceeds the capacity of any machine.
_SANE = 1 << 47
_SIZES = ("retries", "memory_limit", "blas_threads")
# How deeply pools may be nested.
_DEPTH_MAX = 3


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


def checked(**given: Any) -> SimpleNamespace:
    """Return the arguments of `Pool` as attributes, or raise the error of the first one that is wrong."""
    del given["self"]  # the options must not keep the pool alive
    if isinstance(given["memory_limit"], str):
        given["memory_limit"] = _memory_limit(given["memory_limit"])
    for name, is_valid, error, text in _RULES:
        if given[name] is not None and not is_valid(given[name]):
            raise error(f"{name} must be {text}, not {given[name]!r}" if error is ConfigError else text)
    for name, why in _NOT_FOR_THREADS.items():
        if given["backend"] == "thread" and given[name] is not None:
            raise ConfigError(f"{name} needs processes: {why}")
    for name in _NOT_FOR_CLUSTERS:
        if given["engine"] is not None and given[name] not in (None, "process"):
            raise ConfigError(f"{name} is for workers on this machine; it cannot be combined with engine=")
    if given["whole_chunks"] and (given["backend"] == "thread" or given["engine"] is not None):
        raise ConfigError(
            "whole_chunks needs worker processes on this machine: leave it out for threads and engine="
        )
    if given["resources"] is not None and given["engine"] is None:
        raise ConfigError("resources are those of a cluster's workers; they need engine=")
    _check_process()
    return SimpleNamespace(**given)


def _memory_limit(text: str) -> int:
    from coterie._base.sizes import parse_bytes  # noqa: PLC0415 - seldom needed

    try:
        return parse_bytes(text)
    except (ValueError, OverflowError):
        raise ConfigError(f"memory_limit must be bytes, or an amount like '64 MiB', not {text!r}") from None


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
