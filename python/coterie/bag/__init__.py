"""Partitioned collections of Python objects, with the interface of dask.bag.

Bags are lazy. Their methods only describe the work, and `compute` runs it in worker processes on all CPUs.

Notes
-----
The following chains run in compiled code and give the same results as in Python. Those that read files need
UTF-8.

- Counting words: ``read_text(…).str.lower().str.split().flatten().frequencies()``. This also works with
  ``map(str.split)`` and with other case conversions.
- Reading JSON lines or some of their fields: ``read_json(…)`` or ``read_text(…).map(json.loads)``, followed
  by `pluck` or ``map(itemgetter(…))``.
- Counting the values of a field: ``read_json(…).pluck("user").frequencies()``.
- Summing a field by key: ``read_json(…).pluck(["user", "ms"]).reduce_by_key(operator.add)``.
- Summing ``(str, int)`` pairs from any source: ``mapreduce(f, sum, …)`` or ``reduce_by_key(operator.add)``.

Examples
--------
>>> from coterie import bag
>>> words = bag.from_sequence(["to be", "or not to be"], npartitions=2).str.split().flatten()
>>> words.frequencies().topk(2, key=1).compute()
[('to', 2), ('be', 2)]
"""

from coterie._base.exports import publish_classes as _publish_classes
from coterie.bag import random as random
from coterie.bag._bag import Bag, map_bags as map, map_partitions
from coterie.bag._creation import bag_range as range, concat, from_delayed, from_sequence, zip_bags as zip
from coterie.bag._lazy import Item, compute
from coterie.bag._reading import read_csv, read_json, read_parquet, read_text

__all__ = [
    "Bag",
    "Item",
    "compute",
    "concat",
    "from_delayed",
    "from_sequence",
    "map",
    "map_partitions",
    "range",
    "read_csv",
    "read_json",
    "read_parquet",
    "read_text",
    "zip",
]

_publish_classes(__name__)
