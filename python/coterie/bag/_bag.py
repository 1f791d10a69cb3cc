"""The class `Bag`."""

from __future__ import annotations

import copy
import functools
import itertools
import operator
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, Self, TypeAlias, Unpack

from coterie._base.exports import import_on_use
from coterie._base.sizes import parse_bytes
from coterie.bag import _elements as each, _keys as keys, _parquet, _plans as plans, _writing
from coterie.bag._compression import check_compression
from coterie.bag._elements import Function
from coterie.bag._lazy import Item, Lazy, as_expression, as_tuple, compute, delayed_parts
from coterie.bag._plans import positive, tree
from coterie.bag._running import Settings, home, running
from coterie.bag._sharing import shared
from coterie.bag._skipping import SkipCalls, in_step, skip_errors
from coterie.bag._tasks import Call, Piece, Task, as_returned, call, concrete, joined, once
from coterie.exceptions import ConfigError

# Pickles of release 924b318 look for these names here.
_tuple = as_tuple
__getattr__ = import_on_use(
    __name__,
    {"_computed": "coterie.bag._lazy"}
    | dict.fromkeys(
        ("bag_range", "concat", "from_delayed", "from_sequence", "zip_bags"), "coterie.bag._creation"
    ),
)

# In the class `Bag`, `str` is a property.
String: TypeAlias = str


class _Missing:
    """The value of an argument that was not given, where None is a value."""

    def __repr__(self) -> str:
        return "no value"


MISSING: Any = _Missing()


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
    """A collection of Python objects in partitions, on which all cores work.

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
        with running(self._expressions) as run:
            parts = shared(call(concrete, part) for part in self._expressions)
            for part in run.results(parts, one_by_one=True):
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
        return tuple(self.pluck(index) for index in range(n))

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
        >>> with warnings.catch_warnings(record=True, action="always") as caught:
        ...     bag.from_sequence(["1", "2", "three"]).map(int).skip_errors(ValueError).sum().compute()
        3
        >>> print(caught[0].message)
        1 element was skipped:
        ValueError: invalid literal for int() with base 10: 'three'
        """
        return type(self)(skip_errors(self._expressions, errors))

    # Partitions

    def map_partitions(self, func: Function, /, *args: Any, **kwargs: Any) -> Bag:
        """Apply a function to each partition, which it gets as a list; it returns the new elements.

        If it returns an array, a data frame or their like, the function of a following
        `map_partitions` or `reduction` gets that object.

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
            size, parts = max(1, parse_bytes(partition_size)), self.persist()._expressions
            measured = [Item(call(getattr, part, "size")) for part in parts]
            sizes = compute(*measured, scheduler=None if home(parts) else "sync")
            return type(self)(plans.sized(parts, sizes, size))
        count = self._count(npartitions)
        return self if count == self.npartitions else type(self)(plans.repartition(self._expressions, count))

    def _count(self, npartitions: int | None) -> int:
        """Return the number of partitions that a new bag gets; by default that of this one."""
        return self.npartitions if npartitions is None else positive(npartitions, "npartitions")

    def persist(self, **settings: Unpack[Settings]) -> Self:
        """Compute the bag now, and keep its partitions for later computations, outside of this process's memory.

        On a cluster they stay on the workers, and the new bag is computed there without `engine`.
        """
        with running(self._expressions, **settings) as run:
            parts = run.stored(shared(self._expressions))
        skip_calls = SkipCalls(self._expressions).of(self._expressions)
        for part in parts:
            part.skip_calls = skip_calls
        return type(self)(parts)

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
        elements: tuple[Any, ...] = ()
        tasks: dict[Task, Task] = {}
        with running(parts) as run:
            # One partition at a time, and lazily within it, so that a few elements of a large bag cost
            # little.
            for part in parts:
                if len(elements) < k:
                    first = call(concrete, call(itertools.islice, part, k - len(elements)))
                    elements += tuple(next(run.results(run.prepared(shared([first], tasks)))))
        if len(elements) < k and warn:
            import warnings  # noqa: PLC0415 - seldom needed

            warnings.warn(f"there are only {len(elements)} elements, not {k}", stacklevel=2)
        return elements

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
        parts = tree(parts, split_every, functools.partial(call, each.merged_results, aggregate))
        result = call(each.only, call(each.merged_results, aggregate, *parts, empty=function))
        return Item(result) if issubclass(out_type, Item) else out_type([call(each.partition, result)])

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
        """Return the arithmetic mean. Like `var` and `std`, it computes with 64 bits or more, also for arrays."""
        return self._item(each.summed, each.all_moments).apply(each.mean)

    def var(self, ddof: int = 0) -> Item:
        """Return the variance; `ddof=1` estimates that of the population from which the elements are a sample."""
        return self._item(each.moments, each.all_moments).apply(functools.partial(each.variance, ddof=ddof))

    def std(self, ddof: int = 0) -> Item:
        """Return the standard deviation, the square root of `var`."""
        return self.var(ddof).apply(each.root)

    def _item(self, *functions: Any) -> Item:
        item: Item = self._reduced(*functions)
        return item

    def topk(self, k: int, key: Any = None, split_every: int | None = None) -> Bag:
        """Return the `k` largest elements, the largest first; `key` is a function, or what to take from each element."""
        # As in dask, a key function with several parameters gets the items of each element.
        if callable(key) and each.takes_several(key):
            key = functools.partial(each.unpacked, key)
        key = key if key is None else each.key_function(key)
        largest: Bag = self._reduced(
            functools.partial(each.largest, k, key),
            functools.partial(each.largest_of_all, k, key),
            split_every,
            Bag,
        )
        return largest

    def accumulate(self, binop: Function, initial: Any = MISSING) -> Self:
        """Return the running totals, with a function of two arguments, as `itertools.accumulate` does."""
        start = () if initial is MISSING else (initial,)
        # Each total needs the one before it, so a single task goes through all partitions, which are computed
        # in parallel.
        task = Task(call(each.accumulated, binop, start, *map(once, self._expressions)), self.npartitions)
        return type(self)(Piece(task, index) for index in range(self.npartitions))

    # Keys

    def frequencies(self, split_every: int | None = None, sort: bool = False, npartitions: int = 1) -> Bag:
        """Return pairs of each distinct element and how often it comes; with `sort` the most frequent ones first.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.from_sequence("banana").frequencies(sort=True).compute()
        [('a', 3), ('n', 2), ('b', 1)]
        """
        counts = self._chained(keys.combined, keys.count)._by_key(sum, split_every, npartitions)
        return counts.sort(key=operator.itemgetter(1), reverse=True) if sort else counts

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
        if positive(npartitions, "npartitions") > 1:
            return self._shuffled(merge, npartitions)
        # A single partition needs no shuffle: the partitions' results are merged in a tree.
        parts = [once(part) for part in self._expressions]
        parts = tree(parts, split_every, functools.partial(call, keys.merged, merge))
        return Bag([call(keys.merged, merge, *parts)])

    def _shuffled(self, merge: keys.Merge, count: int) -> Bag:
        return Bag(plans.shuffle(self._expressions, merge, count))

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
            other = Bag([as_expression(other if hasattr(other, "dask") else list(other))])
        # A broadcast join: each partition looks its elements up in the whole of `other`. It cannot serve
        # right and outer joins, since no partition knows which of those elements found no partner anywhere.
        if other.npartitions == 1 and how in ("inner", "left"):
            table = once(other._expressions[0])
            return self._chained(keys.looked_up, table, others, mine, keeps=how == "left")
        # A shuffle join: both bags go into one shuffle, with a mark on each element for its side.
        left, right = self._chained(keys.sided, 1, mine), other._chained(keys.sided, 0, others)
        sides = Bag([*right._expressions, *left._expressions])
        groups = sides._shuffled(keys.whole, max(self.npartitions, other.npartitions))
        return groups._chained(
            keys.paired, keeps_mine=how in ("left", "outer"), keeps_others=how in ("right", "outer")
        )

    def product(self, other: Bag) -> Bag:
        """Return all pairs of an element of this bag and one of another."""
        only_bags([other])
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
        return Bag(plans.sort(self._expressions, key, reverse, self._count(npartitions)))

    # Results

    def collect(self, **settings: Unpack[Settings]) -> list[Any]:
        """Do the same as `compute`, as in Spark."""
        elements: list[Any] = self.compute(**settings)
        return elements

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

        The files get their names when all are complete, so a computation that fails changes none.

        Parameters
        ----------
        path : path or list of paths
            A path with a ``*``, which is replaced by the partition's number or by what `name_function` makes of that; a
            directory; or a path for each partition. Names that end in .gz, .bz2, .xz or .zst are compressed.
        encoding : str or None
            The encoding; None writes elements that are bytes.
        last_endline : bool
            Whether the last line has an end, too.
        """
        check_compression(compression)
        output = _writing.Output(path, self.npartitions, name_function, storage_options, ".part")
        files = zip(self._expressions, output.paths, output.names, strict=True)
        how = compression, encoding, last_endline, storage_options
        if compute:
            return output.save(
                [call(_writing.draft_text, part, file, *how) for part, file, _ in files], **settings
            )
        return delayed_parts(
            [call(_writing.write, part, file, *how, name=name) for part, file, name in files], settings
        )

    def to_parquet(
        self,
        path: Any,
        name_function: Callable[[int], String] | None = None,
        *,
        schema: Any = None,
        compression: String | None = "snappy",
        storage_options: Mapping[String, Any] | None = None,
        **settings: Unpack[Settings],
    ) -> list[String]:
        """Write dicts as the rows of a Parquet file for each partition, like `to_textfiles`. It needs pyarrow.

        All files have the same schema: by default one with all fields of all elements, which takes a pass over them, or
        else a `pyarrow.Schema`. `compression` is one of pyarrow's, such as ``"zstd"``.
        """
        _parquet.arrow()
        output = _writing.Output(path, self.npartitions, name_function, storage_options, ".parquet")
        if schema is None:
            schemas = (once(call(_parquet.schemas, part)) for part in self._expressions)
            schema = as_expression(Item(call(_parquet.unified, *schemas)))
        files = zip(self._expressions, output.paths, strict=True)
        return output.save(
            [call(_parquet.draft, *file, schema, compression, storage_options) for file in files], **settings
        )

    def to_dataframe(self, meta: Any = None, columns: Sequence[String] | None = None) -> Item:
        """Return a pandas DataFrame, as an item: `compute` makes it. Elements are tuples, dicts or single values.

        `meta` has the names and types of the columns: a dict, pairs, or an empty DataFrame.
        """
        if meta is not None and columns is not None:
            raise ValueError("`meta` names the columns already: leave out `columns`")
        return Item(call(each.frame, call(joined, *self._expressions), meta, columns))

    def to_delayed(self) -> list[Any]:
        """Return a `dask.delayed` object for each partition."""
        return delayed_parts(self._expressions, {})


def _maker(initial: Any) -> Function | None:
    """Return the function that gives each key its own initial value, which a fold may change."""
    if initial is MISSING:
        return None
    if type(initial) in (int, float):
        return functools.partial(operator.pos, initial)  # much faster than a copy
    maker: Function = initial if callable(initial) else functools.partial(copy.deepcopy, initial)
    return maker


def _partial(func: Function, kwargs: Mapping[str, Any]) -> Any:
    """Return a function with some arguments, as a part of an expression."""
    named = {name: as_expression(value) for name, value in kwargs.items()}
    return call(functools.partial, func, **named) if named else func


def map_bags(func: Function, /, *args: Any, **kwargs: Any) -> Bag:
    """Apply a function to the elements of one or several bags: see `Bag.map`.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.map(pow, 2, bag.range(4, npartitions=2)).compute()
    [1, 2, 4, 8]
    """
    slots = [slot for slot, arg in [*enumerate(args), *kwargs.items()] if isinstance(arg, Bag)]
    # With a single bag as the first argument, the built-in map() calls the function without a Python frame in
    # between.
    if slots == [0]:
        more = [call(itertools.repeat, as_expression(arg)) for arg in args[1:]]
        function = _partial(func, kwargs)
        return together(args[:1], lambda part: call(each.mapped, function, part, *more))
    nodes = call(as_tuple, *(None if isinstance(arg, Bag) else as_expression(arg) for arg in args))
    named = call(
        dict, **{name: as_expression(arg) for name, arg in kwargs.items() if not isinstance(arg, Bag)}
    )
    return together(
        [*args, *kwargs.values()],
        functools.partial(call, each.mapped_together, func, slots, nodes, named),
        pairs=True,
    )


def together(args: Iterable[Any], expression: Callable[..., Any], *, pairs: bool = False) -> Bag:
    """Return the bag of an expression that takes a partition of each bag among some arguments.

    `pairs` says that it pairs their elements.
    """
    bags = [arg for arg in args if isinstance(arg, Bag)]
    if not bags:
        raise ValueError("one of the arguments must be a bag")
    if len({bag.npartitions for bag in bags}) > 1:
        raise ValueError(
            f"bags must have the same number of partitions, not {[bag.npartitions for bag in bags]}"
        )
    sides: Sequence[Sequence[Any]] = [bag._expressions for bag in bags]
    if pairs:
        sides, pairing = in_step(sides)
        expression = functools.partial(expression, pairing=pairing)
    return type(bags[0])(itertools.starmap(expression, zip(*sides, strict=True)))


def only_bags(values: Iterable[Any]) -> list[Bag]:
    """Return values that have to be bags."""
    bags = list(values)
    for bag in bags:
        if not isinstance(bag, Bag):
            raise TypeError(
                f"a bag is needed, not {type(bag).__name__}: put other elements into from_sequence"
            )
    return bags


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
            call(as_returned, next(rest)) if isinstance(arg, Bag) else as_expression(arg)
            for arg in [*args, *kwargs.values()]
        ]
        return call(
            each.applied, func, *values[: len(args)], **dict(zip(names, values[len(args) :], strict=True))
        )

    return together([*args, *kwargs.values()], expression)
