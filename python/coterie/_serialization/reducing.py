"""Parts for the reducers of picklers."""

from __future__ import annotations

import mmap
import pickle
import sys
from collections.abc import Callable
from typing import Any

# The result of `__reduce__`.
Reduced = str | tuple[Any, ...]
# The reduction function of each type, like `copyreg.dispatch_table`.
Reducers = dict[type, Callable[[Any], Reduced]]
# A `buffer_callback` of pickle: returns False to take a buffer out of band, True to leave it in the pickle.
Take = Callable[[pickle.PickleBuffer], bool]

#: The reducers for the objects of a cluster's library. They are added when this process begins to use such a cluster.
CLUSTER_REDUCERS: Reducers = {}


class UnpickledAsCall:
    """An object that is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._reduced = function, arguments

    def __reduce__(self) -> Reduced:
        return self._reduced


class Reduction:
    """An object that is pickled as `reduced` says."""

    def __init__(self, reduced: Reduced) -> None:
        self._reduced = reduced

    def __reduce__(self) -> Reduced:
        return self._reduced


def is_shared(value: object) -> bool:
    """Return whether `value` is a NumPy array whose memory stays shared with a forked child."""
    array: Any = getattr(sys.modules.get("numpy"), "ndarray", ())
    if not issubclass(type(value), array):
        return False
    while isinstance(value, array | memoryview):
        value = value.obj if isinstance(value, memoryview) else value.base
    # Objects from `multiprocessing.sharedctypes` are recognized by their `_wrapper` attribute.
    return "ACCESS_COPY" not in repr(value) if type(value) is mmap.mmap else hasattr(value, "_wrapper")
