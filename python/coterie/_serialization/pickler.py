"""The one subclass of cloudpickle's pickler. Import it late, because cloudpickle loads slowly."""

from __future__ import annotations

import functools
import io
import operator
import pickle
from collections.abc import Callable
from typing import Any

import cloudpickle  # type: ignore[import-untyped,unused-ignore]

from coterie._serialization.reducing import CLUSTER_REDUCERS, Reducers

#: Returns the reduction of an object, NotImplemented to leave it to pickle, or None to leave it to the pickler.
Override = Callable[[Any], object]


class Pickler(cloudpickle.CloudPickler):  # type: ignore[misc,unused-ignore]
    """Pickles by value what cannot be imported. `override` and `reducers` precede cloudpickle's own rules.

    `take` is pickle's `buffer_callback`.
    """

    def __init__(
        self,
        file: io.BytesIO,
        take: Callable[[pickle.PickleBuffer], object] | None = None,
        reducers: Reducers | None = None,
        override: Override | None = None,
    ) -> None:
        self._override = override
        # Set the dispatch table before `super().__init__`, which is the only place where a pickler reads it.
        self.dispatch_table = _cloudpickle_reducers() | CLUSTER_REDUCERS | (reducers or {})
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL, buffer_callback=take)

    def reducer_override(self, obj: Any) -> object:
        reduced = None if self._override is None else self._override(obj)
        return self.reduce(obj) if reduced is None else reduced

    def reduce(self, obj: Any) -> Any:
        """Reduce an object that `override` has left alone."""
        return super().reducer_override(obj)


def dumps(thing: object, override: Override) -> bytes:
    """Return the pickle of an object."""
    file = io.BytesIO()
    Pickler(file, override=override).dump(thing)
    return file.getvalue()


def _cloudpickle_reducers() -> Reducers:
    """Return cloudpickle's reducers as a dict, in which lookups are many times faster than in its `ChainMap`."""
    return functools.reduce(operator.or_, reversed(cloudpickle.CloudPickler.dispatch_table.maps), {})
