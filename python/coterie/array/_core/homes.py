"""The cluster that an array belongs to. The array is computed there unless the caller names another engine."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NoReturn

if TYPE_CHECKING:
    from distributed import Future

    from coterie._engine.graph import Engine, Source

#: All `Home` objects in this process. If there are none, no expression has to be searched for one.
alive: weakref.WeakSet[Home] = weakref.WeakSet()


class Home:
    """The engine on which an array is computed by default, in any form that ``engine=`` accepts."""

    def __init__(self, engine: object) -> None:
        self.engine = engine
        alive.add(self)

    def __reduce__(self) -> tuple[object, ...]:
        return type(None), ()  # unpickles as None, because a worker has no use for a home


class Persisted(Home):
    """The pieces of an array that a cluster holds, by their positions in the array's grid."""

    engine: Engine

    def __init__(
        self, engine: Engine, pieces: Mapping[tuple[int, ...], Source], futures: Sequence[Future] = ()
    ) -> None:
        super().__init__(engine)
        self.pieces = pieces
        #: The futures of Dask that hold the elements, if Dask's client has computed them.
        self.futures = futures

    def __reduce__(self) -> NoReturn:
        raise TypeError("an array that was persisted on a cluster cannot be pickled; compute it first")
