"""The cluster that an array belongs to. The array is computed there unless the caller names another engine."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn

if TYPE_CHECKING:
    from distributed import Future

    from coterie._distributed.graph import Engine, Source

#: All `DefaultEngine` objects in this process. While this set is empty, `default_engines_of` can skip searching the expressions.
alive: weakref.WeakSet[DefaultEngine] = weakref.WeakSet()


@dataclass(eq=False)
class DefaultEngine:
    """The engine on which an array is computed by default, in any form that ``engine=`` accepts."""

    engine: object

    def __post_init__(self) -> None:
        alive.add(self)

    def __reduce__(self) -> tuple[object, ...]:
        return type(None), ()  # unpickles as None, because a worker needs no default engine


@dataclass(eq=False)
class Persisted(DefaultEngine):
    """The pieces of an array that a cluster holds, by their positions in the array's grid."""

    engine: Engine
    pieces: Mapping[tuple[int, ...], Source]
    #: The Dask futures that hold the elements, if a Dask client computed them.
    futures: Sequence[Future]

    def __reduce__(self) -> NoReturn:
        raise TypeError("an array that was persisted on a cluster cannot be pickled; compute it first")
