"""The function `mapreduce`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, Unpack

from coterie._coterie import bag_sums
from coterie._pool import cpus
from coterie.bag import _files, _keys as keys
from coterie.bag._bag import Bag, admit, by_key, chained, shuffled
from coterie.bag._creation import from_sequence
from coterie.bag._elements import as_pairs
from coterie.bag._known import Lines
from coterie.bag._running import ComputeSettings
from coterie.bag._storage import Options, find
from coterie.bag._tasks import call

Key = TypeVar("Key")
Value = TypeVar("Value")
Result = TypeVar("Result")

# Maps each reducer that can process a key's values incrementally to the function that merges its partial results.
_STEPWISE: dict[object, keys.Merge] = {min: min, max: max, any: any, all: all, len: sum}
# How many partitions are merged at a time when summing. It exceeds the default, because the compiled merge is fast.
_MERGED = 32
# The minimum and maximum number of bytes that one task reads from a file.
_PART = (1 << 18, 1 << 24)


def mapreduce(
    map: Callable[[Any], Iterable[tuple[Key, Value]]],
    reduce: Callable[[list[Value]], Result],
    inputs: Any,
    *,
    storage_options: Options = None,
    **settings: Unpack[ComputeSettings],
) -> dict[Key, Result]:
    r"""Apply `map` to each input, and then `reduce` to the values of each key, on all CPUs.

    Parameters
    ----------
    map : callable
        Takes one input, and returns or yields key-value pairs.
    reduce : callable
        Takes the list of values for one key, and returns the result for that key. `sum`, `min`, `max`, `any`,
        `all` and `len` are faster than other functions, because each worker applies them to its own values
        first.
    inputs : path, iterable or Bag
        One or more files, directories or patterns, in which case each line is an input. Any other iterable
        supplies the inputs directly. Strings are treated as paths, so wrap other strings in
        `bag.from_sequence`.
    storage_options : dict, optional
        The fsspec options for URLs such as ``s3://…``.
    **settings
        The settings of `coterie.bag.compute`, such as `processes`, `memory_limit`, `progress` and `engine`.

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
        grouped = by_key(chained(pairs, keys.combined, bag_sums, are_pairs=True), sum, _MERGED, 1)
    elif reduce in _STEPWISE:
        grouped = by_key(chained(chained(pairs, as_pairs), keys.reduced, reduce), _STEPWISE[reduce], None, 1)
    else:
        grouped = shuffled(chained(pairs, as_pairs), keys.whole, pairs.npartitions).map_values(reduce)
    return dict(grouped.compute(**settings))


def _bag(inputs: Any, options: Options) -> Bag:
    if isinstance(inputs := admit(inputs), Bag):
        return inputs
    if not isinstance(inputs, (str, os.PathLike)):
        # Convert to a list first, because the check for paths below would exhaust an iterator.
        inputs = list(inputs)
        if not any(isinstance(one, (str, os.PathLike)) for one in inputs):
            return from_sequence(inputs)
    files = find(inputs, options)
    # Aim for about four parts per core, so that no core idles for long while the last part is read.
    size = min(max(sum(file.size or 0 for file in files) // (4 * cpus.available()), _PART[0]), _PART[1])
    parts = []
    for path, name, length in files:
        # Make the parts equal, because a tiny remainder would cost as much to merge as a whole part.
        count = round((length or 0) / size) or 1
        parts += _files.cut(_files.Text(path, options=options, name=name), length, -(-(length or 0) // count))
    return Bag(call(Lines, part) for part in parts)
