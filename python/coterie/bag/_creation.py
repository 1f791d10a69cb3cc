"""Functions that create bags from sequences and from other bags."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable
from typing import Any

from coterie._distributed.scope import is_instance
from coterie.bag import _elements as each
from coterie.bag._bag import Bag, of_partitions, only_bags, together
from coterie.bag._lazy import expressions_of
from coterie.bag._plans import even_cuts, positive
from coterie.bag._tasks import call


def zip_bags(*bags: Bag) -> Bag:
    """Combine several bags element by element into tuples. Their partitions must have the same lengths.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.zip(bag.range(3, npartitions=2), bag.from_sequence("abc", npartitions=2)).compute()
    [(0, 'a'), (1, 'b'), (2, 'c')]
    """
    return together(only_bags(bags), functools.partial(call, each.zipped), pairs=True)


def concat(bags: Iterable[Bag]) -> Bag:
    """Concatenate several bags.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.concat([bag.range(2, npartitions=1), bag.from_sequence("ab")]).compute()
    [0, 1, 'a', 'b']
    """
    return Bag(part for bag in only_bags(bags) for part in expressions_of(bag))


def from_sequence(
    seq: Iterable[object], partition_size: int | None = None, npartitions: int | None = None
) -> Bag:
    """Create a bag from a sequence.

    Pass either `npartitions`, or `partition_size` as the number of elements per partition. By default, there
    are at most 100 partitions.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.from_sequence(["Alice", "Bob", "Chuck"], partition_size=2)
    coterie.bag<npartitions=2>
    """
    elements = list(seq)
    if partition_size is None:
        count = 100 if npartitions is None else positive(npartitions, "npartitions")
        cuts = even_cuts(len(elements), min(count, len(elements)) or 1)
    elif npartitions is None:
        cuts = [*range(0, len(elements), positive(partition_size, "partition_size")), len(elements)]
    else:
        raise ValueError("choose either npartitions or partition_size")
    return Bag([elements[start:end] for start, end in itertools.pairwise(cuts)] or [[]])


def bag_range(n: int, npartitions: int) -> Bag:
    """Create a bag of the numbers from 0 to ``n - 1``.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.range(5, npartitions=2).compute()
    [0, 1, 2, 3, 4]
    """
    cuts = even_cuts(n, positive(npartitions, "npartitions"))
    return Bag(map(range, cuts, cuts[1:]))


def from_delayed(values: Any) -> Bag:
    """Create a bag from `dask.delayed` objects. Each object computes the elements of one partition.

    A task that several objects need runs once in a computation. Dask's bags and data frames give their partitions.
    With futures of a `distributed.Client`, the bag is computed on their cluster.

    Examples
    --------
    >>> from dask import delayed
    >>> from coterie import bag
    >>> bag.from_delayed([delayed(range)(2), delayed(range)(3)]).compute()
    [0, 1, 0, 1, 2]
    """
    parts: list[object] = []
    for value in values if isinstance(values, (list, tuple)) else [values]:
        has_partitions = is_instance(value, "dask.base.DaskMethodsMixin") and hasattr(
            type(value), "map_partitions"
        )
        parts += value.to_delayed(optimize_graph=False) if has_partitions else [value]
    return of_partitions(parts)
