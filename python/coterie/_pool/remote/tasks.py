"""The functions that workers of a Dask or Ray cluster run for a pool."""

from __future__ import annotations

import functools
import pickle
import threading
from collections.abc import Callable
from typing import Any

from coterie._pool.functions import CallStyle, Dumper, call_with
from coterie._pool.worker import Codec

#: A pickled object, with its large buffers beside the pickle.
Parcel = tuple[bytes, list[bytearray]]
#: The result of an item: whether it failed, and its pickled value, or its exception as `Codec.failure`
#: encodes it.
EncodedOutcome = tuple[bool, Any]

# The beginning of the names of Dask's tasks, by which `dask_plugin` knows them.
PREFIX = "coterie-call"

_lock = threading.Lock()
# The ids of the pools whose initializer was called in this process.
_set_up: set[str] = set()


def packed(dump: Dumper, thing: object) -> Parcel:
    """Pickle an object."""
    made = dump(thing)
    body, views = made if isinstance(made, tuple) else (made, [])
    # An array is writable only if the buffer from which it is unpickled is.
    return bytes(body), [bytearray(view) for view in views]


def opened(parcel: Parcel) -> Any:
    """Unpickle an object. Its arrays are writable."""
    return pickle.loads(parcel[0], buffers=parcel[1])


def run(
    pool: str, initializer: bytes | None, definition: bytes, style: CallStyle, items: Parcel
) -> list[EncodedOutcome]:
    """Call a function with each item, and return the results.

    Before the first call for a pool in this process, the pool's initializer is called.
    """
    codec = Codec()
    # A worker may have several threads, and none may begin before the initializer has returned.
    with _lock:
        if initializer is not None and pool not in _set_up:
            try:
                _loaded(initializer)()
            except BaseException as error:  # noqa: BLE001 - whatever a user's function raises
                return [(True, codec.failure(error))] * len(opened(items))
            _set_up.add(pool)
    return [_outcome(codec, definition, style, item) for item in opened(items)]


def _outcome(codec: Codec, definition: bytes, style: CallStyle, item: Any) -> EncodedOutcome:
    try:
        # Inside the `try`, so that a function that cannot be unpickled fails its items and not the task.
        result = call_with(_loaded(definition), style, item)
    except BaseException as error:  # noqa: BLE001 - whatever a user's function raises
        return True, codec.failure(error)
    try:
        return False, packed(codec.dumps, result)
    except Exception as why:  # noqa: BLE001 - whatever a user's __reduce__ raises
        return True, codec.encoding_failure(why, result)


@functools.lru_cache(32)
def _loaded(definition: bytes) -> Callable[..., Any]:
    """Unpickle a function. Cached, because many tasks call the same function."""
    function: Callable[..., Any] = pickle.loads(definition)
    return function
