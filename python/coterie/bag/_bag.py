"""The class `Bag`."""

from __future__ import annotations

import copy
import fnmatch
import functools
import itertools
import operator
import random
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, Self, TypeAlias, TypeVar, Unpack

from coterie._base.exports import import_on_use
from coterie._base.sizes import parse_bytes
from coterie._base.warning import warn_caller
from coterie._distributed.scope import is_instance
from coterie.bag import _elements as each, _joins as joins, _keys as keys, _parquet, _plans as plans, _writing
from coterie.bag._compression import check_compression
from coterie.bag._elements import Function
from coterie.bag._frames import LazyFrame
from coterie.bag._lazy import Item, Lazy, as_expression, compute, delayed_parts, expressions_of
from coterie.bag._plans import SplitEvery, positive, tree
from coterie.bag._running import ComputeSettings, persisted_engine, running
from coterie.bag._skipping import SkipCalls, in_step, skip_errors
from coterie.bag._storage import Options, Paths
from coterie.bag._tasks import (
    Call,
    Expression,
    as_partitions,
    as_returned,
    as_tuple,
    call,
    concrete,
    for_each,
    joined,
    once,
    pieces,
)
from coterie.exceptions import ConfigError

# Pickles written by release 0.3.0 expect these names in this module.
_tuple = as_tuple
__getattr__ = import_on_use(
    __name__,
    {"_computed": "coterie.bag._lazy"}
    | dict.fromkeys(
        ("bag_range", "concat", "from_delayed", "from_sequence", "zip_bags"), "coterie.bag._creation"
    ),
)

# An alias for annotations inside `Bag`, where the property `str` shadows the builtin.
String: TypeAlias = str
B = TypeVar("B", bound="Bag")


class _Missing:
    """The default of a parameter for which None is a valid argument."""

    def __repr__(self) -> str:
        return "no value"


MISSING = _Missing()


class Text:
    """The methods of `str`, applied to each element of a bag: see `Bag.str`."""

    def __init__(self, bag: Bag) -> None:
        self._bag = bag

    def __getattr__(self, name: str) -> Callable[..., Bag]:
        method = getattr(str, name)
        if name.startswith("_"):
            raise AttributeError(name)

        @functools.wraps(method)
        def apply(*args: object, **kwds: object) -> Bag:
            return self._bag.map(operator.methodcaller(name, *args, **kwds))

        return apply

    def __dir__(self) -> list[str]:
        return sorted({*dir(str), "match"})

    def match(self, pattern: str) -> Bag:
        """Keep the elements that match a shell-style pattern, such as ``*.txt``."""
        return self._bag.filter(re.compile(fnmatch.translate(pattern)).match)


class Bag(Lazy):
    """A partitioned collection of Python objects that is processed on all CPUs.

    Methods return new bags and compute nothing. `compute` does the work and returns a list. One worker passes
    the elements of a partition through a whole chain of functions, one element at a time. A function should
    not depend on side effects from other elements.

    Create a bag with a function such as `read_text` or `from_sequence`.

    Examples
    --------
    >>> from coterie import bag
    >>> numbers = bag.from_sequence([1, 2, 3, 4, 5], npartitions=2)
    >>> numbers.filter(lambda n: n % 2).map(lambda n: n * 10).compute()
    [10, 30, 50]
    >>> numbers.foldby(lambda n: n > 2, max).compute()
    [(False, 2), (True, 5)]
    """

    def __init__(self, expressions: Iterable[Expression]) -> None:
        self._expressions = as_partitions(expressions)

    @property
    def npartitions(self) -> int:
        """The number of partitions."""
        return len(self._expressions)

    def __repr__(self) -> str:
        return f"coterie.bag<npartitions={self.npartitions}>"

    def __iter__(self) -> Iterator[Any]:
        """Yield the elements, starting before the later partitions are computed."""
        with running(self._expressions) as (run, plan):
            parts = plan(call(concrete, part) for part in self._expressions)
            for part in run.results(parts, one_by_one=True):
                yield from part

    # Elements

    def map(self, func: Function, /, *args: object, **kwargs: object) -> Bag:
        """Apply a function to each element.

        Extra arguments are passed to the function. If an argument is a bag, its elements are passed one by
        one, and its partitions must have the same lengths as those of this bag.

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

    def starmap(self, func: Function, **kwargs: object) -> Self:
        """Call ``func(*element)`` for each element."""
        return chained(self, each.starmapped, _partial(func, kwargs))

    def filter(self, predicate: Function | None) -> Self:
        """Keep the elements for which a predicate is true."""
        return chained(self, each.filtered, predicate)

    def remove(self, predicate: Function | None) -> Self:
        """Keep the elements for which a predicate is false."""
        return chained(self, each.filtered, predicate, keeps=False)

    def flatten(self) -> Self:
        """Flatten one level of nesting. For example, turn a bag of word lists into a bag of words."""
        return chained(self, each.flattened)

    def flat_map(self, func: Function) -> Bag:
        """Apply a function that returns an iterable, and flatten the results, as in Spark."""
        return self.map(func).flatten()

    def pluck(self, key: object, default: object = MISSING) -> Self:
        """Select ``element[key]`` from each element. A list of keys selects a tuple of items."""
        return chained(self, each.mapped, each.getter(key, *_given(default)))

    def unzip(self, n: int) -> tuple[Self, ...]:
        """Split a bag of tuples into `n` bags, one for each position."""
        return tuple(self.pluck(index) for index in range(n))

    def map_values(self, func: Function) -> Bag:
        """Apply a function to the value of each key-value pair, as in Spark.

        Like `reduce_by_key`, it raises `TypeError` if a partition starts with a dict, a set or a string.
        """
        return chained(self, each.mapped, functools.partial(each.map_value, func))

    @property
    def str(self) -> Text:
        """The methods of `str`, applied to each element, as in ``lines.str.strip()``."""
        return Text(self)

    def random_sample(self, prob: float, random_state: int | random.Random | None = None) -> Self:
        """Keep each element with probability `prob`.

        The returned bag gives the same sample every time it is computed. To draw an exact number of elements,
        use `coterie.bag.random.sample`.
        """
        if not 0 <= prob <= 1:
            raise ValueError(f"prob must be between 0 and 1, not {prob}")
        # Draw the seeds now and not in the workers, so that each computation gives the same sample.
        state = random_state if isinstance(random_state, random.Random) else random.Random(random_state)  # noqa: S311
        return type(self)(call(each.sampled, part, prob, state.getrandbits(64)) for part in self._expressions)

    def skip_errors(self, *errors: type[Exception]) -> Self:
        """Drop the elements for which `map`, `starmap`, `filter`, `pluck` or `flatten` raises one of `errors`.

        This applies to the preceding steps, back to the last grouping or sort. A warning reports the number
        of dropped elements, and the error, file and line of the first few.

        If `errors` cover `UnicodeDecodeError`, as `ValueError` does, `read_text` and `read_json` also drop lines that
        cannot be decoded. `read_csv` does not, because a row can span several lines; pass it ``errors="replace"``
        instead.

        `zip` and ``map(f, other)`` raise an error if their bags have dropped different elements. Combine the bags
        before you apply the functions that can fail.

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

    def map_partitions(self, func: Function, /, *args: object, **kwargs: object) -> Bag:
        """Apply a function to each partition. The function receives a list and returns the new elements.

        The function may return an array, a data frame, a mapping, or another collection with ``shape`` or
        ``__array__``. A following `map_partitions`, `reduction` or `to_delayed` then receives that object.
        Any other result, such as a set, a tuple or a single value, becomes a list.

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
        """Split the elements into `npartitions` partitions, or into partitions of about `partition_size`.

        `partition_size` is a number of pickled bytes, such as ``"64 MiB"``. The bag is computed immediately
        to measure it, on the cluster where it was persisted or that of `coterie.use_engine`, if there is one.
        """
        if (npartitions is None) == (partition_size is None):
            raise ValueError("repartition needs either npartitions or partition_size")
        if partition_size is not None:
            size = max(1, parse_bytes(partition_size))
            parts = expressions_of(self.persist())
            measured = [Item(call(getattr, part, "size")) for part in parts]
            sizes = compute(*measured, scheduler=None if persisted_engine(parts) else "sync")
            return type(self)(plans.sized(parts, sizes, size))
        count = self._count(npartitions)
        return self if count == self.npartitions else type(self)(plans.repartition(self._expressions, count))

    def _count(self, npartitions: int | None) -> int:
        """Validate the `npartitions` argument of a method. None means as many partitions as this bag has."""
        return self.npartitions if npartitions is None else positive(npartitions, "npartitions")

    def persist(self, **settings: Unpack[ComputeSettings]) -> Self:
        """Compute the bag now, and return a bag that reuses the stored partitions.

        The partitions are stored outside this process's memory. On a cluster, they stay on the workers as
        pickles, and the new bag is computed there even without `engine`.
        """
        with running(self._expressions, **settings) as (run, plan):
            parts = run.stored(plan(self._expressions))
        skip_calls = SkipCalls(self._expressions).of(self._expressions)
        for part in parts:
            part.skip_calls = skip_calls
        return type(self)(parts)

    def take(self, k: int, npartitions: int | None = None, compute: bool = True, warn: bool = True) -> Any:
        """Return the first `k` elements as a tuple, or as a bag if `compute` is False.

        It reads only as many partitions as it needs, and at most `npartitions`. If there are fewer than `k`
        elements, it warns unless `warn` is False.
        """
        if npartitions is not None and npartitions > self.npartitions:
            raise ValueError(f"there are {self.npartitions} partitions, not {npartitions}")
        parts = self._expressions if npartitions in (None, -1) else self._expressions[:npartitions]
        if not compute:
            return type(self)([call(itertools.islice, call(joined, *parts), k)])
        elements: tuple[object, ...] = ()
        with running(parts) as (run, plan):
            # Read the partitions one at a time and lazily, so that a few elements of a large bag cost little.
            for part in parts:
                if len(elements) < k:
                    first = call(concrete, call(itertools.islice, part, k - len(elements)))
                    elements += tuple(next(run.results(run.prepared(plan([first])))))
        if len(elements) < k and warn:
            warn_caller(f"there are only {len(elements)} elements, not {k}", UserWarning)
        return elements

    # Reductions

    def reduction(
        self,
        perpartition: Function,
        aggregate: Function,
        split_every: SplitEvery = None,
        out_type: type[Bag | Item] = Item,
        name: String | None = None,  # noqa: ARG002 - Dask uses it to name tasks
    ) -> Any:
        """Reduce each partition with `perpartition`, and the list of those results with `aggregate`.

        Empty partitions are skipped, unless all partitions are empty. With ``out_type=Bag``, the result is a
        bag of the elements that `aggregate` returns. Up to `split_every` results are merged at a time, and
        False merges all of them at once.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.range(10, npartitions=3).reduction(max, max).compute()
        9
        """
        result = self._reduced(functools.partial(each.on_list, perpartition), aggregate, split_every)
        return _as_type(result, out_type)

    def _reduced(self, function: Function, aggregate: Function, split_every: SplitEvery = None) -> Item:
        """Like `reduction`, but pass the partition to `function` as an iterator."""
        # `each.reduced` skips an empty partition, so that a function such as `min()` does not fail on it. If all
        # partitions are empty, `function` is called once with no elements, to get its result or its error.
        parts = expressions_of(chained(self, each.reduced, function))
        root = tree(parts, split_every, functools.partial(call, each.merged_results, aggregate))
        return Item(call(each.only, root.with_keywords(empty=function)))

    def fold(
        self,
        binop: Function,
        combine: Function | None = None,
        initial: object = MISSING,
        split_every: SplitEvery = None,
        out_type: type[Bag | Item] = Item,
    ) -> Any:
        """Reduce the elements with a binary function, as `functools.reduce` does.

        `combine` merges the results of the partitions, and defaults to `binop`. Each partition starts from
        `initial`, so `initial` should be a neutral value, such as 0 for a sum.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.range(5, npartitions=2).fold(lambda x, y: x + y).compute()
        10
        """
        fold = functools.partial(each.folded, binop, _given(initial))
        merge = functools.partial(each.folded, combine or binop, ())
        return _as_type(self._reduced(fold, merge, split_every), out_type)

    def sum(self, split_every: int | None = None) -> Item:
        """Return the sum of the elements."""
        return self._reduced(sum, sum, split_every)

    def count(self, split_every: int | None = None) -> Item:
        """Return the number of elements."""
        return self._reduced(each.length, sum, split_every)

    def min(self, split_every: int | None = None) -> Item:
        """Return the smallest element."""
        return self._reduced(min, min, split_every)

    def max(self, split_every: int | None = None) -> Item:
        """Return the largest element."""
        return self._reduced(max, max, split_every)

    def any(self, split_every: int | None = None) -> Item:
        """Return whether any element is true."""
        return self._reduced(any, any, split_every)

    def all(self, split_every: int | None = None) -> Item:
        """Return whether all elements are true."""
        return self._reduced(all, all, split_every)

    def mean(self) -> Item:
        """Return the arithmetic mean.

        Like `var` and `std`, it computes with at least 64 bits, even for NumPy integers and arrays.
        """
        return self._reduced(each.summed, each.all_moments).apply(each.mean)

    def var(self, ddof: int = 0) -> Item:
        """Return the variance. Pass ``ddof=1`` for the sample variance."""
        moments = self._reduced(each.moments, each.all_moments)
        return moments.apply(functools.partial(each.variance, ddof=ddof))

    def std(self, ddof: int = 0) -> Item:
        """Return the standard deviation, the square root of `var`."""
        return self.var(ddof).apply(each.root)

    def topk(self, k: int, key: object = None, split_every: int | None = None) -> Bag:
        """Return the `k` largest elements in descending order.

        `key` is a function, or an index or dict key to select from each element.
        """
        # As in Dask, if the key function has several parameters, each element is unpacked into them.
        if callable(key) and each.takes_several(key):
            key = functools.partial(each.unpacked, key)
        key = key if key is None else each.key_function(key)
        largest = functools.partial(each.largest, k, key)
        merge = functools.partial(each.largest_of_all, k, key)
        return Bag([call(each.partition, *expressions_of(self._reduced(largest, merge, split_every)))])

    def accumulate(self, binop: Function, initial: object = MISSING) -> Self:
        """Return the running totals of a binary function, as `itertools.accumulate` does."""
        # Each total depends on the previous total, so a single task goes through all partitions. The input partitions
        # are still computed in parallel.
        totals = call(each.accumulated, binop, _given(initial), *map(once, self._expressions))
        return type(self)(pieces(totals, self.npartitions))

    # Keys

    def frequencies(self, split_every: int | None = None, sort: bool = False, npartitions: int = 1) -> Bag:
        """Count the distinct elements, and return ``(element, count)`` pairs.

        With `sort`, the most frequent elements come first. Otherwise, a result with one partition is in order
        of first occurrence. `distinct`, `foldby` and `reduce_by_key` use that order too.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.from_sequence("banana").frequencies(sort=True).compute()
        [('a', 3), ('n', 2), ('b', 1)]
        """
        counts = by_key(chained(self, keys.combined, keys.count), sum, split_every, npartitions)
        return counts.sort(key=operator.itemgetter(1), reverse=True) if sort else counts

    def distinct(self, key: object = None, npartitions: int = 1) -> Bag:
        """Remove duplicate elements. With `key`, keep the first element for each key."""
        # Values are merged in partition order, so the first value for a key is the first element with that key.
        add = functools.partial(keys.add_first, key if key is None else each.key_function(key))
        return by_key(chained(self, keys.combined, add), operator.itemgetter(0), None, npartitions).pluck(1)

    def foldby(
        self,
        key: object,
        binop: Function,
        initial: object = MISSING,
        combine: Function | None = None,
        combine_initial: object = MISSING,
        split_every: SplitEvery = None,
        npartitions: int = 1,
    ) -> Bag:
        """Group the elements by key, reduce each group with a binary function, and return ``(key, result)`` pairs.

        This is faster than `groupby`, and the groups do not have to fit in memory. `combine` merges the
        results of the partitions, and defaults to `binop`. `initial` and `combine_initial` should be neutral
        values, such as 0 for a sum. Each can also be a function that returns such a value, such as `list`.

        Examples
        --------
        >>> from coterie import bag
        >>> orders = bag.from_sequence([("ann", 3), ("bob", 1), ("ann", 4)], npartitions=2)
        >>> orders.foldby(0, lambda total, order: total + order[1], 0, lambda x, y: x + y).compute()
        [('ann', 7), ('bob', 1)]
        """
        start = _initial_factory(initial)
        combine_start = _initial_factory(combine_initial)
        add = functools.partial(keys.add_folded, each.key_function(key), binop, start)
        merge = functools.partial(keys.folded, combine or binop, combine_start)
        return by_key(chained(self, keys.combined, add), merge, split_every, npartitions)

    def reduce_by_key(self, func: Function, npartitions: int = 1) -> Bag:
        """Reduce the values of each key with a binary function, as in Spark.

        The elements must be key-value pairs. To get pairs from dicts, use ``pluck([key, value])``. A
        partition that starts with a dict, a set or a string raises `TypeError`. Floats are added one by one,
        so the last digits of a sum can differ from those of the built-in `sum`.

        Examples
        --------
        >>> from operator import add
        >>> from coterie import bag
        >>> bag.from_sequence([("a", 1), ("b", 2), ("a", 3)]).reduce_by_key(add).compute()
        [('a', 4), ('b', 2)]
        """
        # `keys.combined` and `keys.merged` recognize `add_up` and `total`, and replace them by compiled code.
        add: keys.Add = keys.add_up if func is operator.add else functools.partial(keys.add_values, func)
        merge: keys.Merge = keys.total if func is operator.add else functools.partial(each.folded, func, ())
        return by_key(chained(self, keys.combined, add, are_pairs=True), merge, None, npartitions)

    def groupby(
        self,
        grouper: object,
        method: None = None,
        npartitions: int | None = None,
        blocksize: int | None = None,  # noqa: ARG002 - these are settings of dask's shuffles
        max_branch: int | None = None,  # noqa: ARG002
        shuffle: String | None = None,  # noqa: ARG002
    ) -> Bag:
        """Group the elements by key, and return ``(key, list of elements)`` pairs.

        `grouper` is a function, or an index or dict key to select from each element. `blocksize`,
        `max_branch` and `shuffle` are accepted for compatibility with Dask, and have no effect.

        This method shuffles all elements, so prefer `foldby`, `frequencies` or `reduce_by_key` where they are
        enough. A group contains copies of the elements. "Grouping by key" in :doc:`/bags` has the rules
        for keys. It is fastest for elements of up to 4 kB that consist of dict, list, tuple, str, bytes, int, float,
        bool and None. Other elements are pickled.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.from_sequence(["ant", "bee", "asp"]).groupby(0).compute()
        [('a', ['ant', 'asp']), ('b', ['bee'])]
        """
        if method is not None:
            raise ConfigError("groupby has no method=; Dask renamed it to shuffle=")
        pairs = chained(self, keys.keyed, each.key_function(grouper))
        return shuffled(pairs, keys.whole, self._count(npartitions))

    def join(
        self,
        other: Any,
        on_self: object,
        on_other: object = None,
        how: Literal["inner", "left", "right", "outer"] = "inner",
        *,
        shuffle: bool = False,
    ) -> Bag:
        """Join with another collection, and return ``(other element, own element)`` pairs that have the same key.

        Parameters
        ----------
        other : Bag or iterable
            The elements to join with. If either side turns out to be small, it is sent to all partitions of the
            other side. Otherwise both are shuffled.
        on_self, on_other : callable or object
            The join key: a function, or an index or dict key to select from each element. `on_other` defaults
            to `on_self`.
        how : {"inner", "left", "right", "outer"}
            Which unmatched elements to keep, paired with None. "left" keeps those of this bag, "right" keeps
            those of `other`, and "outer" keeps both.
        shuffle : bool, default False
            Whether to shuffle both sides even if one is small. The pairs of each key then follow each other in one
            partition.

        Notes
        -----
        A side is small if its pickle is at most as large as four partitions of the other side; this bound is at least
        256 KiB and at most 8 MiB. A list, or a bag with one partition, is sent at any size in an inner or left join.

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
        if not isinstance(other := admit(other), Bag):
            other = of_partitions([other]) if hasattr(other, "dask") else Bag([list(other)])
        own_side = joins.Side(list(self._expressions), mine, how in ("left", "outer"))
        other_side = joins.Side(list(expressions_of(other)), others, how in ("right", "outer"))
        plan = joins.shuffle_sides if shuffle else joins.join
        return type(self)(plan(own_side, other_side))

    def product(self, other: Bag) -> Bag:
        """Return the Cartesian product of this bag and another bag, as pairs."""
        (other,) = only_bags([other])
        return Bag(call(itertools.product, a, b) for a in self._expressions for b in expressions_of(other))

    def sort(self, key: object = None, reverse: bool = False, npartitions: int | None = None) -> Bag:
        """Sort the elements. The sort is stable.

        Examples
        --------
        >>> from coterie import bag
        >>> bag.from_sequence(["pear", "fig", "apple"], npartitions=2).sort(key=len).compute()
        ['fig', 'pear', 'apple']
        """
        key = key if key is None else each.key_function(key)
        return Bag(plans.sort(self._expressions, key, reverse, self._count(npartitions)))

    # Results

    def collect(self, **settings: Unpack[ComputeSettings]) -> list[Any]:
        """Compute the bag. This is Spark's name for `compute`."""
        elements: list[Any] = self.compute(**settings)
        return elements

    def to_textfiles(
        self,
        path: Paths,
        name_function: Callable[[int], String] | None = None,
        compression: String | None = "infer",
        encoding: String | None = "utf-8",
        compute: bool = True,
        storage_options: Options = None,
        last_endline: bool = False,
        **settings: Unpack[ComputeSettings],
    ) -> Any:
        r"""Write one text file per partition, with one line per element, and return the paths.

        A newline separates the elements, unless an element already ends with one.

        Parameters
        ----------
        path : path or list of paths
            A directory, a list with one path per partition, or a pattern with one ``*``. The ``*`` is
            replaced by the partition number, or by ``name_function(number)``. Files whose names end in .gz,
            .bz2, .xz or .zst are compressed.
        encoding : str or None
            The text encoding. Pass None if the elements are bytes. As in Dask, lines of text end with ``\r\n`` on Windows.
        last_endline : bool
            Whether to write a newline after the last element.

        Notes
        -----
        The files are renamed into place when all of them are complete, so a failed computation changes no output.
        Until then, they are in hidden directories called ``.NAME.unfinished``. A killed program leaves those behind;
        bags never read them, and the next run removes them. Ctrl-C during the renaming takes effect after it.

        In an object store, renaming is a copy and a delete, so it needs both permissions, and the bucket must exist.
        In S3 with versioning, the temporary version is deleted if you have ``s3:DeleteObjectVersion``. A local file
        keeps its mode when it is replaced, and symbolic links are followed.

        Old parts that this call would not replace raise `ConfigError` before anything is written. These are files
        with a number in place of the ``*``, with the name that `name_function` gives a later partition, or with a
        default name such as ``0.part`` or ``part.0.parquet``. To write beside them, pass a list of paths.
        """
        check_compression(compression)
        output = _writing.Output(path, self.npartitions, name_function, storage_options, ".part")
        files = zip(self._expressions, output.paths, output.names, strict=True)
        how = compression, encoding, last_endline, storage_options
        if compute:
            drafts = [call(_writing.draft_text, part, file, *how) for part, file, _ in files]
            return output.save(drafts, settings)
        writes = [call(_writing.write, part, file, *how, name=name) for part, file, name in files]
        return delayed_parts(writes, settings)

    def to_parquet(
        self,
        path: Paths,
        name_function: Callable[[int], String] | None = None,
        *,
        schema: object = None,
        compression: String | None = "snappy",
        storage_options: Options = None,
        **settings: Unpack[ComputeSettings],
    ) -> list[String]:
        """Write a bag of dicts to one Parquet file per partition, and return the paths.

        This needs pyarrow. Paths and failures are handled as in `to_textfiles`. `compression` is any codec
        that pyarrow supports, such as ``"zstd"``.

        All files have the same schema. By default, it is inferred from all fields of all elements, which takes an extra
        pass. You can pass a `pyarrow.Schema` as `schema` instead, and must do so for nanosecond precision and for map
        columns. A value that would be truncated raises `ValueError`. Examples are 1.7 in an integer column and a time
        in a date column.
        """
        _parquet.arrow()
        output = _writing.Output(path, self.npartitions, name_function, storage_options, ".parquet")
        if schema is None:
            schemas = (once(call(_parquet.schemas, part)) for part in self._expressions)
            schema = as_expression(Item(call(_parquet.unified, *schemas)))
        files = zip(self._expressions, output.paths, strict=True)
        drafts = [call(_parquet.draft, *file, schema, compression, storage_options) for file in files]
        return output.save(drafts, settings)

    def to_dataframe(self, meta: object = None, columns: Sequence[String] | None = None) -> LazyFrame:
        """Return a lazy `Item` whose `compute` returns a pandas DataFrame.

        The elements can be tuples, dicts or single values. `meta` gives the names and types of the columns as
        a dict, a list of pairs, or an empty DataFrame. It may select columns, parse text and round floats. A cast that
        would give another value, such as ``"False"`` to True or 300 to 44, raises `ValueError`, and so does a date such
        as ``"01/02/2024"``.

        With ``dask[dataframe]`` installed, the result also has the columns and methods of a Dask data frame, such as
        `head` and `groupby`. They work partition by partition. "Data frames" in :doc:`/bags` has the rules.
        """
        if meta is not None and columns is not None:
            raise ValueError("`meta` names the columns already: leave out `columns`")
        return LazyFrame(call(each.frame, call(joined, *self._expressions), meta, columns))

    def to_delayed(self) -> list[Any]:
        """Return a `dask.delayed` object for each partition."""
        return delayed_parts(self._expressions, {})


def chained(bag: B, function: Function, *args: Expression, **kwds: Expression) -> B:
    """Apply a function to each partition of a bag, passing the partition as the last positional argument."""
    return type(bag)(for_each(call(function, *args, **kwds), len(args), expressions_of(bag)))


def by_key(pairs: Bag, merge: keys.Merge, split_every: SplitEvery, npartitions: int) -> Bag:
    """Merge the values of each key across all partitions of a bag of pairs."""
    if positive(npartitions, "npartitions") > 1:
        return shuffled(pairs, merge, npartitions)
    # With one output partition, no shuffle is needed: the input partitions are merged in a tree.
    return Bag([tree(expressions_of(pairs), split_every, functools.partial(call, keys.merged, merge))])


def shuffled(pairs: Bag, merge: keys.Merge, count: int) -> Bag:
    """Shuffle pairs into `count` partitions by key, and merge the values of each key."""
    return Bag(plans.shuffle(expressions_of(pairs), merge, count))


def _given(value: object) -> tuple[object, ...]:
    """Return an optional argument as a tuple, which is empty if the argument is missing."""
    return () if value is MISSING else (value,)


def _as_type(result: Item, out_type: type[Bag | Item]) -> Any:
    """Return the result of a reduction as an item, or as a bag with one partition."""
    if not (isinstance(out_type, type) and issubclass(out_type, Lazy)):
        raise TypeError(f"out_type must be Bag or Item, not {out_type!r}")
    return result if issubclass(out_type, Item) else out_type([call(each.partition, *expressions_of(result))])


def _initial_factory(initial: Any) -> Function | None:
    """Return a factory that gives each key its own initial value, because a fold may mutate that value."""
    if initial is MISSING:
        return None
    if type(initial) in (int, float):
        return functools.partial(operator.pos, initial)  # much faster than a copy
    factory: Function = initial if callable(initial) else functools.partial(copy.deepcopy, initial)
    return factory


def _partial(func: Function, kwargs: Mapping[str, object]) -> Expression:
    """Return an expression for `func` with `kwargs` bound to it."""
    named = {name: as_expression(value) for name, value in kwargs.items()}
    return call(functools.partial, func, **named) if named else func


def map_bags(func: Function, /, *args: object, **kwargs: object) -> Bag:
    """Apply a function to the elements of one or several bags: see `Bag.map`.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.map(pow, 2, bag.range(4, npartitions=2)).compute()
    [1, 2, 4, 8]
    """
    args, kwargs = _with_own_bags(args, kwargs)
    slots = [slot for slot, arg in [*enumerate(args), *kwargs.items()] if isinstance(arg, Bag)]
    # Fast path: if the only bag is the first argument, the built-in map() can call the function directly.
    if slots == [0]:
        more = [call(itertools.repeat, as_expression(arg)) for arg in args[1:]]
        (bag,) = only_bags(args[:1])
        return type(bag)(for_each(call(each.mapped, _partial(func, kwargs), *more), 1, expressions_of(bag)))
    nodes = call(as_tuple, *(None if isinstance(arg, Bag) else as_expression(arg) for arg in args))
    named = {name: as_expression(arg) for name, arg in kwargs.items() if not isinstance(arg, Bag)}
    mapped = functools.partial(call, each.mapped_together, func, slots, nodes, call(dict, **named))
    return together([*args, *kwargs.values()], mapped, pairs=True)


def together(args: Iterable[object], expression: Callable[..., Expression], *, pairs: bool = False) -> Bag:
    """Return a bag whose expressions each take one partition from every bag in `args`.

    Set `pairs` if the expression combines the partitions element by element, so that they must stay aligned.
    """
    bags = [arg for arg in args if isinstance(arg, Bag)]
    if not bags:
        raise ValueError("one of the arguments must be a bag")
    if len(set(counts := [bag.npartitions for bag in bags])) > 1:
        raise ValueError(f"bags must have the same number of partitions, not {counts}")
    sides: Sequence[Sequence[Expression]] = list(map(expressions_of, bags))
    if pairs:
        sides, pairing = in_step(sides)
        expression = functools.partial(expression, pairing=pairing)
    return type(bags[0])(itertools.starmap(expression, zip(*sides, strict=True)))


def admit(value: Any) -> Any:
    """Convert a Dask bag to a bag with the same partitions, and return anything else unchanged."""
    return (
        of_partitions(value.to_delayed(optimize_graph=False))
        if is_instance(value, "dask.bag.core.Bag")
        else value
    )


def of_partitions(values: Iterable[object]) -> Bag:
    """Return a bag in which each lazy value gives the elements of one partition."""
    return Bag(call(each.partition, as_expression(value)) for value in values)


def _with_own_bags(
    args: tuple[object, ...], kwargs: dict[str, object]
) -> tuple[tuple[object, ...], dict[str, object]]:
    """Convert Dask's bags among arguments, unless their partitions do not match ours. Then the function gets them whole."""
    counts = {one.npartitions for one in (*args, *kwargs.values()) if isinstance(one, Bag)}

    def convert(value: object) -> object:
        converted = admit(value)
        return (
            value
            if counts and isinstance(converted, Bag) and converted.npartitions not in counts
            else converted
        )

    return tuple(map(convert, args)), {name: convert(value) for name, value in kwargs.items()}


def only_bags(values: Iterable[object]) -> list[Bag]:
    """Return the values as a list, or raise `TypeError` if one is not a bag."""
    bags = []
    for value in map(admit, values):
        if not isinstance(value, Bag):
            raise TypeError(f"expected a bag, not {type(value).__name__}: create one with from_sequence")
        bags.append(value)
    return bags


def map_partitions(func: Function, /, *args: object, **kwargs: object) -> Bag:
    """Apply a function to the partitions of one or several bags: see `Bag.map_partitions`.

    Examples
    --------
    >>> from coterie import bag
    >>> bag.map_partitions(sorted, bag.from_sequence([3, 1, 2], npartitions=1)).compute()
    [1, 2, 3]
    """
    args, kwargs = _with_own_bags(args, kwargs)
    given = [*args, *kwargs.values()]
    constants = {id(arg): as_expression(arg) for arg in given if not isinstance(arg, Bag)}

    def expression(*parts: Expression) -> Call:
        rest = iter(parts)

        def value(arg: object) -> Expression:
            return call(as_returned, next(rest)) if isinstance(arg, Bag) else constants[id(arg)]

        values = [value(arg) for arg in args]
        return call(each.applied, func, *values, **{name: value(arg) for name, arg in kwargs.items()})

    return together(given, expression)
