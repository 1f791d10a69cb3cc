"""Random samples of bags, as in `dask.bag.random`."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import TypeVar

from coterie.bag._bag import Bag, admit, chained
from coterie.bag._lazy import expressions_of
from coterie.bag._tasks import call

__all__ = ["sample"]

_T = TypeVar("_T")


def sample(
    population: Bag, k: int, split_every: int | None = None, *, random_state: int | None = None
) -> Bag:
    """Draw exactly `k` elements without replacement.

    The returned bag gives the same sample every time it is computed.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.random.sample(bag.range(100, npartitions=4), 3).count().compute()
    3
    """
    if k < 0:
        raise ValueError(f"a sample cannot have {k} elements")
    state = random.Random(random_state)  # noqa: S311 - not for secrets
    # Each element gets a random number, and the `k` elements with the largest numbers form the sample.
    drawn = Bag(call(_drawn, part, state.getrandbits(64)) for part in expressions_of(admit(population)))
    return chained(drawn.topk(k, key=0, split_every=split_every), _exactly, k)


def _drawn(part: Iterable[_T], seed: int) -> Iterable[tuple[float, _T]]:
    return zip(iter(random.Random(seed).random, None), part, strict=False)  # noqa: S311 - not for secrets


def _exactly(k: int, winners: Iterable[tuple[float, _T]]) -> list[_T]:
    elements = [element for _, element in winners]
    if len(elements) < k:
        raise ValueError(f"a sample of {k} is larger than the bag, which has {len(elements)} elements")
    return elements


def __dir__() -> list[str]:
    return __all__
