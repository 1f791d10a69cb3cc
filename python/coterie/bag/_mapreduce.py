"""The function `mapreduce`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, Unpack

from coterie._coterie import bag_sums
from coterie._pool import cpus
from coterie.bag import _files, _keys as keys
from coterie.bag._bag import Bag
from coterie.bag._creation import from_sequence
from coterie.bag._elements import as_pairs
from coterie.bag._known import Lines
from coterie.bag._running import Settings
from coterie.bag._storage import Options, find
from coterie.bag._tasks import call

__all__ = ["mapreduce"]

Key = TypeVar("Key")
Value = TypeVar("Value")
Result = TypeVar("Result")

# Functions that may reduce the values of a key step by step, and how to merge their results.
_STEPWISE: dict[Any, Callable[..., Any]] = {min: min, max: max, any: any, all: all, len: sum}
# How many sums of partitions are merged at a time: more than usual, because compiled code does it.
_MERGED = 32
# The least and the largest part of a file that is a task, in bytes.
_PART = (1 << 18, 1 << 24)


def mapreduce(
    map: Callable[[Any], Iterable[tuple[Key, Value]]],
    reduce: Callable[[list[Value]], Result],
    inputs: Any,
    *,
    storage_options: Options = None,
    **settings: Unpack[Settings],
) -> dict[Key, Result]:
    r"""Apply `map` to each input, and `reduce` to all values that a key has got, on all cores.

    Parameters
    ----------
    map : callable
        Returns, or yields, pairs of a key and a value for an input.
    reduce : callable
        Returns a result for the list of a key's values, such as `sum`. `sum`, `min`, `max`, `any`, `all` and `len` reduce
        the values where they arise, which is faster.
    inputs : path, iterable or Bag
        Files, directories and patterns, one or several: then each line of these text files is an input. Or any other inputs; if they are
        texts themselves, put them into `bag.from_sequence`.
    storage_options : dict, optional
        The settings of fsspec for paths like ``s3://…``.
    **settings
        As in `coterie.bag.compute`: `processes`, `memory_limit`, `progress`, `engine`.

    Returns
    -------
    dict
        The result for each key.

    Examples
    --------
    >>> import pathlib, tempfile
    >>> from coterie import mapreduce
    >>> def words(line):
    ...     for word in line.split():
    ...         yield word, 1
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     _ = pathlib.Path(directory, "a.txt").write_text("to be or\nnot to be\n")
    ...     mapreduce(words, sum, f"{directory}/*.txt")
    {'to': 2, 'be': 2, 'or': 1, 'not': 1}
    """
    pairs = _bag(inputs, storage_options).flat_map(map)
    if reduce is sum:
        grouped = pairs._chained(keys.combined, bag_sums, are_pairs=True)._by_key(sum, _MERGED, 1)
    elif reduce in _STEPWISE:
        grouped = pairs._chained(as_pairs)._chained(keys.reduced, reduce)._by_key(_STEPWISE[reduce], None, 1)
    else:
        grouped = pairs._chained(as_pairs)._shuffled(keys.whole, pairs.npartitions).map_values(reduce)
    return dict(grouped.compute(**settings))


def _bag(inputs: Any, options: Options) -> Bag:
    if isinstance(inputs, Bag):
        return inputs
    if not isinstance(inputs, (str, os.PathLike)):
        # An iterator would be used up by the search for paths.
        inputs = list(inputs)
        if not any(isinstance(one, (str, os.PathLike)) for one in inputs):
            return from_sequence(inputs)
    files = find(inputs, options)
    # About four parts for each core, so that none idles for long while the last part is read.
    size = min(max(sum(file.size or 0 for file in files) // (4 * cpus.available()), _PART[0]), _PART[1])
    parts = []
    for path, name, length in files:
        # Into equal parts: a sliver at the end of each file would cost as much to merge as a whole part.
        count = round((length or 0) / size) or 1
        parts += _files.cut(_files.Text(path, options=options, name=name), length, -(-(length or 0) // count))
    return Bag(call(Lines, part) for part in parts)
