"""The class `Bag`."""

from __future__ import annotations

import copy
import functools
import itertools
import math
import operator
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, Self, TypeAlias, Unpack

from coterie._base.sizes import parse_bytes
from coterie.bag import _elements as each, _files, _keys as keys
from coterie.bag._explained import explained
from coterie.bag._known import Lines
from coterie.bag._running import Settings, running
from coterie.bag._sharing import shared
from coterie.bag._tasks import Call, Piece, Task, call, concrete, joined, once
from coterie.exceptions import ConfigError

__all__ = ["Bag", "Item", "compute"]

Function = Callable[..., Any]
# In the class `Bag`, `str` is a property.
String: TypeAlias = str


class _Missing:
    """The value of an argument that was not given, where None is a value."""

    def __repr__(self) -> str:
        return "no value"


MISSING: Any = _Missing()
# How many results are merged at a time.
_SPLIT = 8


class Lazy:
    """What bags and items have in common: they are computed when their values are wanted."""

    _expressions: tuple[Any, ...]

    def compute(self, **settings: Unpack[Settings]) -> Any:
        """Compute the value: see `coterie.bag.compute` for the settings."""
        return compute(self, **settings)[0]

    def explain(self) -> str:
        """Return what will run, and where."""
        return explained(self._expressions)


class Item(Lazy):
    """A single value that is computed from a bag, such as its sum.

    It can be an argument of `Bag.map`. `int`, `float`, `bool` and `complex` compute it.

    Examples
    --------
    >>> from coterie import bag
    >>> total = bag.range(10, npartitions=2).sum()
    >>> total.compute()
    45
    >>> int(total) + 1
    46
    """

    def __init__(self, expression: Any) -> None:
        self._expressions = (expression,)

    def apply(self, func: Function) -> Item:
        """Apply a function to the value."""
        return Item(call(func, *self._expressions))

    def to_delayed(self) -> Any:
        """Return a `dask.delayed` object that computes the value."""
        # Dask runs this in a worker of its own, which should not start another pool.
        return _delayed()(self.compute)(scheduler="sync")

    @staticmethod
    def from_delayed(value: Any) -> Item:
        """Return the value of a `dask.delayed` object as an item."""
        return Item(_node(value))

    def __int__(self) -> int:
        return int(self.compute())

    def __float__(self) -> float:
        return float(self.compute())

    def __complex__(self) -> complex:
        return complex(self.compute())

    def __bool__(self) -> bool:
        return bool(self.compute())

    def __repr__(self) -> str:
        return "coterie.bag.Item"


class Text:
    """The methods of `str`, applied to each element of a bag: see `Bag.str`."""

    def __init__(self, bag: Bag) -> None:
        self._bag = bag

    def __getattr__(self, name: str) -> Callable[..., Bag]:
        method = getattr(str, name)
        if name.startswith("_"):
            raise AttributeError(name)

        @functools.wraps(method)
        def apply(*args: Any, **kwds: Any) -> Bag:
            return self._bag.map(operator.methodcaller(name, *args, **kwds))

        return apply

    def __dir__(self) -> list[str]:
        return sorted({*dir(str), "match"})

    def match(self, pattern: str) -> Bag:
        """Return the elements that match a pattern as file names do: ``*.txt``."""
        import re  # noqa: PLC0415 - few need it
        from fnmatch import translate  # noqa: PLC0415 - the same

        return self._bag.filter(re.compile(translate(pattern)).match)


class Bag(Lazy):
    """A collection of Python objects in partitions, on which all processors work.

    Methods return new bags and compute nothing; `compute` does the work, and returns a list. A partition goes through a
    whole chain of functions in one worker, element by element. Functions should not depend on what other elements do.

    Bags are made by functions such as `read_text` and `from_sequence`.

    Examples
    --------
    >>> from coterie import bag
    >>> numbers = bag.from_sequence([1, 2, 3, 4, 5], npartitions=2)
    >>> numbers.filter(lambda n: n % 2).map(lambda n: n * 10).compute()
    [10, 30, 50]
    >>> numbers.foldby(lambda n: n > 2, max).compute()
    [(False, 2), (True, 5)]
    """

    def __init__(self, expressions: Iterable[Any]) -> None:
        # Only calls with this mark give elements that can be stored, so only these may become shared tasks.
        self._expressions = tuple(
            part._replace(is_partition=True) if type(part) is Call and not part.is_partition else part
            for part in expressions
        )

    @property
    def npartitions(self) -> int:
        """The number of partitions."""
        return len(self._expressions)

    def __repr__(self) -> str:
        return f"coterie.bag<npartitions={self.npartitions}>"

    def __iter__(self) -> Iterator[Any]:
        """Compute the elements; those of the first partitions come while the others are computed."""
        with running() as run:
            for part in run.results(shared(call(concrete, part) for part in self._expressions)):
                yield from part

    def _chained(self, function: Function, *args: Any, **kwds: Any) -> Self:
        """Apply a function to each partition, as its last positional argument."""
        return type(self)(call(function, *args, part, **kwds) for part in self._expressions)

    # Elements

    def map(self, func: Function, /, *args: Any, **kwargs: Any) -> Bag:
        """Apply a function to each element.

        Further arguments are passed on. Those that are bags give their elements one by one, and must have partitions of
        the same lengths.

        Examples
        --------
        >>> from coterie import bag
        >>> numbers = bag.from_sequence([1, 2, 3], npartitions=2)
        >>> numbers.map(pow, 2).compute()
        [1, 4, 9]
        >>> numbers.map(max, numbers.map(lambda n: 4 - n)).compute()
        [3, 2, 3]
        """
        return map_bags(func, self, *args, **kwargs)

    def starmap(self, func: Function, **kwargs: Any) -> Self:
        """Apply a function to elements that are tuples of its arguments."""
        return type(self)(call(each.starmapped, _partial(func, kwargs), part) for part in self._expressions)

    def filter(self, predicate: Function | None) -> Self:
        """Keep the elements for which a predicate is true."""
        return self._chained(each.filtered, predicate)

    def remove(self, predicate: Function | None) -> Self:
        """Keep the elements for which a predicate is false."""
        return self._chained(each.filtered, predicate, keeps=False)

    def flatten(self) -> Self:
        """Return the elements of the elements: a bag of words from a bag of lists of words."""
        return self._chained(each.flattened)

    def flat_map(self, func: Function) -> Bag:
        """Apply a function that returns several elements for each: `map` and `flatten`, as in Spark."""
        return self.map(func).flatten()

    def pluck(self, key: Any, default: Any = MISSING) -> Self:
        """Take an item from each element: a key of dicts, a position in tuples, or a list of them."""
        return self._chained(
            each.mapped, each.getter(key) if default is MISSING else each.getter(key, default)
        )

    def unzip(self, n: int) -> tuple[Self, ...]:
        """Return `n` bags: the first items of all elements, the second ones, and so on."""
        return tuple(self.pluck(place) for place in range(n))

    def map_values(self, func: Function) -> Bag:
        """Apply a function to the values of pairs of a key and a value, as in Spark."""
        return self._chained(each.mapped, functools.partial(each.map_value, func))

    @property
    def str(self) -> Text:
        """The methods of `str` for each element: ``lines.str.strip()``."""
        return Text(self)

    def random_sample(self, prob: float, random_state: int | random.Random | None = None) -> Self:
        """Keep each element with a probability. The same bag always has the same sample."""
        if not 0 <= prob <= 1:
            raise ValueError(f"a probability is between 0 and 1, not {prob}")
        # The seeds are drawn now and not in the workers, so each computation has the same sample.
        state = random_state if isinstance(random_state, random.Random) else random.Random(random_state)  # noqa: S311
        return type(self)(call(each.sampled, part, prob, state.getrandbits(64)) for part in self._expressions)

    def skip_errors(self, *errors: type[Exception]) -> Self:
        """Leave out elements for which `map`, `starmap`, `filter`, `pluck` or `flatten` raise one of these errors.

        It applies to those up to here, and after the last grouping or sorting. A warning says how many they were, why, and in which line of which file they are.
        If the errors include `UnicodeDecodeError`, as `ValueError` does, `read_text` and `read_json` leave out lines that cannot be decoded.

        Examples
        --------
        >>> import warnings
        >>> from coterie import bag
        >>> with warnings.catch_warnings(record=True, action="always") as told:
        ...     bag.from_sequence(["1", "2", "three"]).map(int).skip_errors(ValueError).sum().compute()
        3
        >>> print(told[0].message)
        1 element was skipped:
        ValueError: invalid literal for int() with base 10: 'three'
        """
        for error in errors:
            if not (isinstance(error, type) and issubclass(error, Exception)):
                raise TypeError(f"skip_errors takes classes of exceptions, one by one, not {error!r}")
        if not any(map(_can_skip, self._expressions)):
            raise ConfigError(
                "call skip_errors after map, filter, pluck or flatten, and before groupby, sort and the like"
            )
        # Each partition counts under a number of its own, so that computing it twice does not count twice.
        return type(self)(
            _skipping(part, each.Skips(errors or (Exception,), next(_numbers))) for part in self._expressions
        )

    # Partitions

    def map_partitions(self, func: Function, /, *args: Any, **kwargs: Any) -> Bag:
        """Apply a function to each partition, which it gets as a list; it returns the new elements.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.range(10, npartitions=3).map_partitions(lambda part: [sum(part)]).compute()
        [6, 15, 24]
        """
        return map_partitions(func, self, *args, **kwargs)

    def repartition(
        self, npartitions: int | None = None, partition_size: float | String | None = None
    ) -> Self:
        """Divide the same elements into another number of partitions, or into partitions of about a size.

        The size counts pickled bytes, ``"64 MiB"``; to know it, the bag is computed.
        """
        if (npartitions is None) == (partition_size is None):
            raise ValueError("repartition needs either npartitions or partition_size")
        if partition_size is not None:
            return self._sized(max(1, parse_bytes(partition_size)))
        count = self._count(npartitions)
        if count == self.npartitions:
            return self
        if count < self.npartitions:
            cuts = _cuts(self.npartitions, count)
            return type(self)(call(joined, *self._expressions[a:b]) for a, b in itertools.pairwise(cuts))
        shares = [end - start for start, end in itertools.pairwise(_cuts(count, self.npartitions))]
        return type(self)(itertools.chain.from_iterable(self._divided(shares)))

    def _count(self, npartitions: int | None) -> int:
        """Return the number of partitions that a new bag gets; by default that of this one."""
        return self.npartitions if npartitions is None else _positive(npartitions, "npartitions")

    def _divided(self, shares: Sequence[int]) -> Iterator[list[Any]]:
        """Divide each partition into a number of parts."""
        for part, share in zip(self._expressions, shares, strict=True):
            task = Task(call(each.halved, part, share), share)
            yield [part] if share == 1 else [Piece(task, place) for place in range(share)]

    def _sized(self, size: int) -> Self:
        """Divide and join partitions until their pickles have about a size."""
        bag = self.persist()
        lengths = [part.size for part in bag._expressions]
        shares = [max(1, -(-length // size)) for length in lengths]
        parts: list[list[Any]] = []
        room = 0.0
        # Large partitions are divided first. Then neighbours are joined while they fit, which keeps the order
        # of the elements.
        for length, share, pieces in zip(lengths, shares, bag._divided(shares), strict=True):
            for piece in pieces:
                if length / share > room or not parts:
                    parts.append([])
                    room = size
                parts[-1].append(piece)
                room -= length / share
        return type(self)(call(joined, *pieces) for pieces in parts)

    def persist(self, **settings: Unpack[Settings]) -> Self:
        """Compute the bag now, and keep its partitions for later computations, outside of this process's memory."""
        with running(**settings) as run:
            return type(self)(run.stored(shared(self._expressions)))

    def take(self, k: int, npartitions: int | None = None, compute: bool = True, warn: bool = True) -> Any:
        """Return the first `k` elements as a tuple; with `compute=False` as a bag.

        Only as many partitions are read as are needed, at most `npartitions`. A warning says if there are fewer elements,
        unless `warn` is False.
        """
        if npartitions is not None and npartitions > self.npartitions:
            raise ValueError(f"there are {self.npartitions} partitions, not {npartitions}")
        parts = self._expressions if npartitions in (None, -1) else self._expressions[:npartitions]
        if not compute:
            return type(self)([call(itertools.islice, call(joined, *parts), k)])
        found: tuple[Any, ...] = ()
        with running() as run:
            # One partition at a time, and lazily within it, so that a few elements of a large bag cost
            # little.
            for part in parts:
                if len(found) < k:
                    first = call(concrete, call(itertools.islice, part, k - len(found)))
                    found += tuple(next(run.results(shared([first]))))
        if len(found) < k and warn:
            import warnings  # noqa: PLC0415 - seldom needed

            warnings.warn(f"there are only {len(found)} elements, not {k}", stacklevel=2)
        return found

    # Reductions

    def reduction(
        self,
        perpartition: Function,
        aggregate: Function,
        split_every: int | Literal[False] | None = None,
        out_type: type[Bag | Item] = Item,
        name: String | None = None,  # noqa: ARG002 - dask's own; it names tasks there
    ) -> Any:
        """Reduce each partition with one function, and the list of their results with another.

        An empty partition does not count, unless all are empty. With `out_type=Bag` the result is a bag of the elements
        that `aggregate` returns. Up to `split_every` results are merged at a time; False merges all at once.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.range(10, npartitions=3).reduction(max, max).compute()
        9
        """
        return self._reduced(functools.partial(each.on_list, perpartition), aggregate, split_every, out_type)

    def _reduced(
        self,
        function: Function,
        aggregate: Function,
        split_every: int | Literal[False] | None = None,
        out_type: type[Bag | Item] = Item,
    ) -> Any:
        """Do the same, but give `function` the partition as an iterator."""
        if not (isinstance(out_type, type) and issubclass(out_type, Lazy)):
            raise TypeError(f"out_type must be Bag or Item, not {out_type!r}")
        # An empty partition yields no result, so functions such as min() never see one. Only if all are empty
        # is `function` called without elements, for its result or its error.
        parts = [once(call(each.reduced, function, part)) for part in self._expressions]
        parts = _tree(parts, split_every, functools.partial(call, each.merged_results, aggregate))
        result = call(each.only, call(each.merged_results, aggregate, *parts, empty=function))
        return Item(result) if issubclass(out_type, Item) else out_type([result])

    def fold(
        self,
        binop: Function,
        combine: Function | None = None,
        initial: Any = MISSING,
        split_every: int | Literal[False] | None = None,
        out_type: type[Bag | Item] = Item,
    ) -> Any:
        """Reduce the elements with a function of two arguments, as `functools.reduce` does.

        `combine` merges the results of partitions; by default `binop` does. Each partition begins with `initial`, so that
        should change nothing, like 0 in a sum.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.range(5, npartitions=2).fold(lambda x, y: x + y).compute()
        10
        """
        start = () if initial is MISSING else (initial,)
        return self._reduced(
            functools.partial(each.folded, binop, start),
            functools.partial(each.folded, combine or binop, ()),
            split_every,
            out_type,
        )

    def sum(self, split_every: int | None = None) -> Item:
        """Return the sum of the elements."""
        return self._item(sum, sum, split_every)

    def count(self, split_every: int | None = None) -> Item:
        """Return the number of elements."""
        return self._item(each.length, sum, split_every)

    def min(self, split_every: int | None = None) -> Item:
        """Return the smallest element."""
        return self._item(min, min, split_every)

    def max(self, split_every: int | None = None) -> Item:
        """Return the largest element."""
        return self._item(max, max, split_every)

    def any(self, split_every: int | None = None) -> Item:
        """Return whether an element is true."""
        return self._item(any, any, split_every)

    def all(self, split_every: int | None = None) -> Item:
        """Return whether all elements are true."""
        return self._item(all, all, split_every)

    def mean(self) -> Item:
        """Return the arithmetic mean."""
        return self._item(each.moments, each.all_moments).apply(each.mean)

    def var(self, ddof: int = 0) -> Item:
        """Return the variance; `ddof=1` estimates that of the population from which the elements are a sample."""
        return self._item(each.moments, each.all_moments).apply(functools.partial(each.variance, ddof=ddof))

    def std(self, ddof: int = 0) -> Item:
        """Return the standard deviation, the square root of `var`."""
        return self.var(ddof).apply(math.sqrt)

    def _item(self, *functions: Any) -> Item:
        item: Item = self._reduced(*functions)
        return item

    def topk(self, k: int, key: Any = None, split_every: int | None = None) -> Bag:
        """Return the `k` largest elements, the largest first; `key` is a function, or what to take from each element."""
        # As in dask, a key function with several parameters gets the items of each element.
        if callable(key) and each.takes_several(key):
            key = functools.partial(each.unpacked, key)
        key = key if key is None else each.key_function(key)
        found: Bag = self._reduced(
            functools.partial(each.largest, k, key),
            functools.partial(each.largest_of_all, k, key),
            split_every,
            Bag,
        )
        return found

    def accumulate(self, binop: Function, initial: Any = MISSING) -> Self:
        """Return the running totals, with a function of two arguments, as `itertools.accumulate` does."""
        start = () if initial is MISSING else (initial,)
        # Each total needs the one before it, so a single task goes through all partitions, which are computed
        # in parallel.
        task = Task(call(each.accumulated, binop, start, *map(once, self._expressions)), self.npartitions)
        return type(self)(Piece(task, place) for place in range(self.npartitions))

    # Keys

    def frequencies(self, split_every: int | None = None, sort: bool = False, npartitions: int = 1) -> Bag:
        """Return pairs of each distinct element and how often it comes; with `sort` the most frequent ones first.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.from_sequence("banana").frequencies(sort=True).compute()
        [('a', 3), ('n', 2), ('b', 1)]
        """
        found = self._chained(keys.combined, keys.count)._by_key(sum, split_every, npartitions)
        return found.sort(key=operator.itemgetter(1), reverse=True) if sort else found

    def distinct(self, key: Any = None, npartitions: int = 1) -> Bag:
        """Return the elements without repeated ones; with `key` the first element of each key."""
        # Values are merged in the order of their partitions, so the first one is the first element of its
        # key.
        add = functools.partial(keys.add_first, key if key is None else each.key_function(key))
        return self._chained(keys.combined, add)._by_key(operator.itemgetter(0), None, npartitions).pluck(1)

    def foldby(
        self,
        key: Any,
        binop: Function,
        initial: Any = MISSING,
        combine: Function | None = None,
        combine_initial: Any = MISSING,
        split_every: int | Literal[False] | None = None,
        npartitions: int = 1,
    ) -> Bag:
        """Group elements by a key, and reduce each group with a function of two arguments; return pairs.

        The groups need not fit into memory, so this is faster than `groupby`. `combine` merges the results of partitions; by
        default `binop` does. Both may have an initial value, which should change nothing, like 0 in a sum, or a function
        that returns one, like `list`.

        Examples
        --------
        >>> from coterie import bag
        >>> orders = bag.from_sequence([("ann", 3), ("bob", 1), ("ann", 4)], npartitions=2)
        >>> orders.foldby(0, lambda total, order: total + order[1], 0, lambda x, y: x + y).compute()
        [('ann', 7), ('bob', 1)]
        """
        start, again = _maker(initial), _maker(combine_initial)
        add = functools.partial(keys.add_folded, each.key_function(key), binop, start)
        merge = functools.partial(keys.folded, combine or binop, again)
        return self._chained(keys.combined, add)._by_key(merge, split_every, npartitions)

    def reduce_by_key(self, func: Function, npartitions: int = 1) -> Bag:
        """Reduce the values of each key with a function of two arguments, in a bag of pairs, as in Spark.

        Examples
        --------
        >>> from operator import add
        >>> from coterie import bag
        >>> bag.from_sequence([("a", 1), ("b", 2), ("a", 3)]).reduce_by_key(add).compute()
        [('a', 4), ('b', 2)]
        """
        # keys.combined() and keys.merged() recognize the functions for sums, and run them in compiled code.
        add: keys.Add = keys.add_up if func is operator.add else functools.partial(keys.add_values, func)
        merge: keys.Merge = keys.total if func is operator.add else functools.partial(each.folded, func, ())
        return self._chained(keys.combined, add, are_pairs=True)._by_key(merge, None, npartitions)

    def groupby(
        self,
        grouper: Any,
        method: None = None,
        npartitions: int | None = None,
        blocksize: int | None = None,  # noqa: ARG002 - these are settings of dask's shuffles
        max_branch: int | None = None,  # noqa: ARG002
        shuffle: String | None = None,  # noqa: ARG002
    ) -> Bag:
        """Group elements by a key; return pairs of a key and the list of its elements.

        `grouper` is a function, or what to take from each element. All elements go through temporary files: `foldby`,
        `frequencies` and `reduce_by_key` are faster where they are enough. `blocksize`, `max_branch` and `shuffle` are dask's,
        and have no effect.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.from_sequence(["ant", "bee", "asp"]).groupby(0).compute()
        [('a', ['ant', 'asp']), ('b', ['bee'])]
        """
        if method is not None:
            raise ConfigError("groupby has no method=; dask calls it shuffle=")
        pairs = self._chained(keys.keyed, each.key_function(grouper))
        return pairs._shuffled(keys.whole, self._count(npartitions))

    def _by_key(self, merge: keys.Merge, split_every: int | Literal[False] | None, npartitions: int) -> Bag:
        """Merge the values that the partitions of a bag of pairs have for the same keys."""
        if _positive(npartitions, "npartitions") > 1:
            return self._shuffled(merge, npartitions)
        # A single partition needs no shuffle: the partitions' results are merged in a tree.
        parts = [once(part) for part in self._expressions]
        parts = _tree(parts, split_every, functools.partial(call, keys.merged, merge))
        return Bag([call(keys.merged, merge, *parts)])

    def _shuffled(self, merge: keys.Merge, count: int) -> Bag:
        """Bring the pairs of each key to one of `count` partitions, and merge their values."""
        # Each partition writes a stream for each new one, which then reads its stream of all of them.
        tasks = [Task(call(keys.scatter, part, count), count) for part in self._expressions]
        return Bag(
            call(keys.gather, merge, *(Piece(task, place) for task in tasks)) for place in range(count)
        )

    def join(
        self,
        other: Any,
        on_self: Any,
        on_other: Any = None,
        how: Literal["inner", "left", "right", "outer"] = "inner",
    ) -> Bag:
        """Return pairs of an element of `other` and one of this bag that have the same key.

        Parameters
        ----------
        other : Bag or iterable
            The other elements.
        on_self, on_other : callable or object
            The key of an element: a function, or what to take from it. By default the same for both.
        how : {"inner", "left", "right", "outer"}
            Whether elements without a partner are left out, or come with None: those of this bag (left), of `other` (right),
            or both (outer).

        Examples
        --------
        >>> from coterie import bag
        >>> people = bag.from_sequence(["Alice", "Bob", "Charlie"])
        >>> people.join(["Apple", "Banana"], lambda name: name[0]).compute()
        [('Apple', 'Alice'), ('Banana', 'Bob')]
        >>> people.join(["Apple", "Banana"], lambda name: name[0], how="left").compute()
        [('Apple', 'Alice'), ('Banana', 'Bob'), (None, 'Charlie')]
        """
        if how not in ("inner", "left", "right", "outer"):
            raise ValueError(f"how={how!r} is not 'inner', 'left', 'right' or 'outer'")
        mine = each.key_function(on_self)
        others = mine if on_other is None else each.key_function(on_other)
        if not isinstance(other, Bag):
            other = Bag([_node(other if hasattr(other, "dask") else list(other))])
        # A broadcast join: each partition looks its elements up in the whole of `other`. It cannot serve
        # right and outer joins, since no partition knows which of those elements found no partner anywhere.
        if other.npartitions == 1 and how in ("inner", "left"):
            table = once(other._expressions[0])
            return self._chained(keys.looked_up, table, others, mine, keeps=how == "left")
        # A shuffle join: both bags go into one shuffle, with a mark on each element for its side.
        sides = concat([other._chained(keys.sided, 0, others), self._chained(keys.sided, 1, mine)])
        groups = sides._shuffled(keys.whole, max(self.npartitions, other.npartitions))
        return groups._chained(
            keys.paired, keeps_mine=how in ("left", "outer"), keeps_others=how in ("right", "outer")
        )

    def product(self, other: Bag) -> Bag:
        """Return all pairs of an element of this bag and one of another."""
        _only_bags([other])
        return Bag(call(itertools.product, a, b) for a in self._expressions for b in other._expressions)

    def sort(self, key: Any = None, reverse: bool = False, npartitions: int | None = None) -> Bag:
        """Return the elements in order; equal ones stay in the order in which they are.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.from_sequence(["pear", "fig", "apple"], npartitions=2).sort(key=len).compute()
        ['fig', 'pear', 'apple']
        """
        key = key if key is None else each.key_function(key)
        count = self._count(npartitions)
        if count == self.npartitions == 1:
            return self._chained(each.ordered, key, reverse)
        # A sample sort: samples of the sorted partitions give the bounds of the new ones. Equal keys go to
        # the same new partition, in the order of the old ones, and sorted() is stable, so the whole sort is.
        parts = [once(call(each.ordered, key, reverse, part)) for part in self._expressions]
        samples = [once(call(each.sample, key, part)) for part in parts]
        cuts = once(call(each.cuts, count, *samples))
        tasks = [Task(call(each.ranges, key, reverse, count, cuts, part), count) for part in parts]
        whole = (call(joined, *(Piece(task, place) for task in tasks)) for place in range(count))
        return Bag(call(each.ordered, key, reverse, part) for part in whole)

    # Results

    def collect(self, **settings: Unpack[Settings]) -> list[Any]:
        """Do the same as `compute`, as in Spark."""
        found: list[Any] = self.compute(**settings)
        return found

    def to_textfiles(
        self,
        path: Any,
        name_function: Callable[[int], String] | None = None,
        compression: String | None = "infer",
        encoding: String | None = "utf-8",
        compute: bool = True,
        storage_options: Mapping[String, Any] | None = None,
        last_endline: bool = False,
        **settings: Unpack[Settings],
    ) -> Any:
        """Write a text file for each partition, with a line for each element, and return the paths.

        Parameters
        ----------
        path : path or list of paths
            A path with a ``*``, which is replaced by the partition's number or by what `name_function` makes of that; a
            folder; or a path for each partition. Names that end in .gz, .bz2, .xz or .zst are compressed.
        encoding : str or None
            The encoding; None writes elements that are bytes.
        last_endline : bool
            Whether the last line has an end, too.
        """
        _files.check_compression(compression)
        paths = _files.name_files(path, self.npartitions, name_function)
        written = Bag(
            call(_files.write, part, name, compression, encoding, last_endline, storage_options)
            for part, name in zip(self._expressions, paths, strict=True)
        )
        return written.compute(**settings) if compute else written.to_delayed()

    def to_dataframe(self, meta: Any = None, columns: Sequence[String] | None = None) -> Item:
        """Return a pandas DataFrame, as an item: `compute` makes it. Elements are tuples, dicts or single values.

        `meta` has the names and types of the columns: a dict, pairs, or an empty DataFrame.
        """
        if meta is not None and columns is not None:
            raise ValueError("`meta` names the columns already: leave out `columns`")
        return Item(call(each.frame, call(joined, *self._expressions), meta, columns))

    def to_delayed(self) -> list[Any]:
        """Return a `dask.delayed` object for each partition."""
        return [_delayed()(Bag([part]).compute)(scheduler="sync") for part in self._expressions]


def _tree(
    parts: list[Piece], split_every: int | Literal[False] | None, merge: Callable[..., Call]
) -> list[Piece]:
    """Merge results in parallel, some at a time, until few are left."""
    width = len(parts) if split_every is False else split_every or _SPLIT
    if width < 2 <= len(parts):
        raise ValueError(f"split_every must be at least 2, not {split_every}")
    while len(parts) > width:
        parts = [once(merge(*parts[at : at + width])) for at in range(0, len(parts), width)]
    return parts


# Numbers for the elements that each partition leaves out.
_numbers = itertools.count(1)


def _maker(initial: Any) -> Function | None:
    """Return the function that gives each key its own initial value, which a fold may change."""
    if initial is MISSING:
        return None
    maker: Function = initial if callable(initial) else functools.partial(copy.deepcopy, initial)
    return maker


def _skipping(expression: Any, skips: each.Skips) -> Any:
    """Let the functions of an expression leave out the elements for which they raise some errors."""
    if type(expression) is not Call:
        return expression
    found = expression.changed(lambda part: _skipping(part, skips))
    if found.function is Lines and issubclass(UnicodeDecodeError, skips.errors):
        found = found._replace(function=each.decoded)
    if found.function not in each.SKIPPING:
        return found
    # An earlier skip_errors() still applies, so its errors are kept.
    before = found.kwds.get("skips", each.NONE).errors
    return found._replace(kwds={**found.kwds, "skips": each.Skips((*before, *skips.errors), skips.number)})


def _can_skip(expression: Any) -> bool:
    """Return whether `skip_errors` changes an expression."""
    return type(expression) is Call and (
        expression.function in (*each.SKIPPING, Lines) or any(map(_can_skip, expression.args))
    )


def _node(value: Any) -> Any:
    """Return an argument as a part of an expression."""
    if isinstance(value, Item):
        # A task of its own, so that it is computed once for all partitions.
        return call(each.only, once(call(_tuple, *value._expressions)))
    return call(_computed, value) if hasattr(value, "__dask_graph__") else value


def _computed(value: Any) -> Any:
    return value.compute(scheduler="sync")


def _delayed() -> Any:
    try:
        from dask import delayed  # type: ignore[attr-defined,unused-ignore]  # noqa: PLC0415 - optional
    except ImportError:
        raise ModuleNotFoundError("to_delayed needs dask: pip install dask", name="dask") from None
    return delayed


def _partial(func: Function, kwargs: Mapping[str, Any]) -> Any:
    """Return a function with some arguments, as a part of an expression."""
    named = {name: _node(value) for name, value in kwargs.items()}
    return call(functools.partial, func, **named) if named else func


# Functions of bags


def compute(*args: Any, **settings: Unpack[Settings]) -> tuple[Any, ...]:
    """Compute bags and items together; return a list for each bag, and other arguments as they are.

    Parameters
    ----------
    *args : Bag, Item, Delayed or object
        What to compute.
    processes, num_workers : int, optional
        The number of worker processes; by default one for each processor.
    memory_limit : int or str, default "1 GiB"
        The memory that all workers together may use for grouping, joining and sorting. What does not fit lies in a temporary
        file.
    progress : bool or callable, default False
        Whether to draw a progress bar for each step: see `coterie.Pool`.
    engine : str or Pool, optional
        Who works: a `coterie.Pool`, which is left open, or a cluster, ``"dask://host:port"`` or ``"ray://host:port"``.
    scheduler : {"processes", "threads", "sync"}, optional
        As in dask: worker processes, threads of this process, or the calling thread alone, for a debugger.

    Examples
    --------
    >>> from coterie import bag
    >>> numbers = bag.range(4, npartitions=2)
    >>> bag.compute(numbers, numbers.sum())
    ([0, 1, 2, 3], 6)
    """
    args = tuple(Item.from_delayed(arg) if hasattr(arg, "__dask_graph__") else arg for arg in args)
    wanted = [
        # Results have to be pickled, and iterators cannot be. A list is data of this process already.
        part if type(part) is list or isinstance(arg, Item) else call(concrete, part)
        for arg in args
        if isinstance(arg, Lazy)
        for part in arg._expressions
    ]
    with running(**settings) as run:
        found = run.results(shared(wanted))
        return tuple(_value(arg, found) for arg in args)


def _value(arg: Any, found: Iterator[Any]) -> Any:
    """Return the value of an argument of `compute`; `found` yields those of the expressions."""
    if isinstance(arg, Bag):
        return list(itertools.chain.from_iterable(itertools.islice(found, arg.npartitions)))
    return next(found) if isinstance(arg, Item) else arg


def map_bags(func: Function, /, *args: Any, **kwargs: Any) -> Bag:
    """Apply a function to the elements of one or several bags: see `Bag.map`.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.map(pow, 2, bag.range(4, npartitions=2)).compute()
    [1, 2, 4, 8]
    """
    places = [place for place, arg in [*enumerate(args), *kwargs.items()] if isinstance(arg, Bag)]
    # With a single bag in first place, the built-in map() calls the function without a Python frame in
    # between.
    if places == [0]:
        more = [call(itertools.repeat, _node(arg)) for arg in args[1:]]
        function = _partial(func, kwargs)
        return _together(args[:1], lambda part: call(each.mapped, function, part, *more))
    nodes = call(_tuple, *(None if isinstance(arg, Bag) else _node(arg) for arg in args))
    named = call(dict, **{name: _node(arg) for name, arg in kwargs.items() if not isinstance(arg, Bag)})
    return _together(
        [*args, *kwargs.values()],
        lambda *parts: call(each.mapped_together, func, places, nodes, named, *parts),
    )


def _tuple(*values: Any) -> tuple[Any, ...]:
    return values


def _together(args: Iterable[Any], expression: Callable[..., Any]) -> Bag:
    """Return the bag of an expression that takes a partition of each bag among some arguments."""
    bags = [arg for arg in args if isinstance(arg, Bag)]
    if not bags:
        raise ValueError("one of the arguments must be a bag")
    if len({bag.npartitions for bag in bags}) > 1:
        raise ValueError(
            f"bags must have the same number of partitions, not {[bag.npartitions for bag in bags]}"
        )
    return type(bags[0])(itertools.starmap(expression, zip(*(bag._expressions for bag in bags), strict=True)))


def _only_bags(bags: Iterable[Any]) -> list[Bag]:
    found = list(bags)
    for bag in found:
        if not isinstance(bag, Bag):
            raise TypeError(
                f"a bag is needed, not {type(bag).__name__}: put other elements into from_sequence"
            )
    return found


def map_partitions(func: Function, /, *args: Any, **kwargs: Any) -> Bag:
    """Apply a function to the partitions of one or several bags: see `Bag.map_partitions`.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.map_partitions(sorted, bag.from_sequence([3, 1, 2], npartitions=1)).compute()
    [1, 2, 3]
    """
    names = list(kwargs)

    def expression(*parts: Any) -> Call:
        rest = iter(parts)
        values = [
            call(concrete, next(rest)) if isinstance(arg, Bag) else _node(arg)
            for arg in [*args, *kwargs.values()]
        ]
        return call(
            each.applied, func, *values[: len(args)], **dict(zip(names, values[len(args) :], strict=True))
        )

    return _together([*args, *kwargs.values()], expression)


def zip_bags(*bags: Bag) -> Bag:
    """Return tuples of the elements of several bags, whose partitions must have the same lengths.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.zip(bag.range(3, npartitions=2), bag.from_sequence("abc", npartitions=2)).compute()
    [(0, 'a'), (1, 'b'), (2, 'c')]
    """
    return _together(_only_bags(bags), functools.partial(call, each.zipped))


def concat(bags: Iterable[Bag]) -> Bag:
    """Return the elements of several bags, one after the other.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.concat([bag.range(2, npartitions=1), bag.from_sequence("ab")]).compute()
    [0, 1, 'a', 'b']
    """
    return Bag(part for bag in _only_bags(bags) for part in bag._expressions)


def from_sequence(
    seq: Iterable[Any], partition_size: int | None = None, npartitions: int | None = None
) -> Bag:
    """Make a bag of the elements of a sequence, in `npartitions` parts or in parts of `partition_size` elements.

    By default there are at most about a hundred partitions.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.from_sequence(["Alice", "Bob", "Chuck"], partition_size=2)
    coterie.bag<npartitions=2>
    """
    elements = list(seq)
    if partition_size is None:
        count = 100 if npartitions is None else _positive(npartitions, "npartitions")
        cuts = _cuts(len(elements), min(count, len(elements)) or 1)
    elif npartitions is None:
        cuts = [*range(0, len(elements), _positive(partition_size, "partition_size")), len(elements)]
    else:
        raise ValueError("choose either npartitions or partition_size")
    return Bag([elements[start:end] for start, end in itertools.pairwise(cuts)] or [[]])


def _positive(value: int, name: str) -> int:
    if value < 1:
        raise ValueError(f"{name} must be at least 1, not {value}")
    return value


def _cuts(length: int, count: int) -> list[int]:
    """Return where to cut elements into `count` parts of the same length, or one less."""
    # -(-a // b) is a / b rounded up.
    return [-(-length * place // count) for place in range(count + 1)]


def bag_range(n: int, npartitions: int) -> Bag:
    """Make a bag of the numbers from 0 to `n` - 1.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.range(5, npartitions=2).compute()
    [0, 1, 2, 3, 4]
    """
    cuts = _cuts(n, _positive(npartitions, "npartitions"))
    return Bag(range(start, end) for start, end in itertools.pairwise(cuts))


def from_delayed(values: Any) -> Bag:
    """Make a bag of `dask.delayed` objects, each of which gives the elements of a partition.

    Examples
    --------
    >>> from dask import delayed
    >>> from coterie import bag
    >>> bag.from_delayed([delayed(range)(2), delayed(range)(3)]).compute()
    [0, 1, 0, 1, 2]
    """
    return Bag(
        call(joined, _node(value)) for value in (values if isinstance(values, (list, tuple)) else [values])
    )
