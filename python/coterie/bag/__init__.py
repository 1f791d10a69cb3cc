"""Partitioned collections of Python objects, with the interface of dask.bag.

Bags are lazy. Their methods only describe the work, and `compute` runs it in worker processes on all CPUs.
Common chains, such as counting words or summing JSON fields by key, run in compiled code. The manual's page on
bags lists them.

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
from coterie.bag._frames import LazyFrame
from coterie.bag._lazy import Item, compute
from coterie.bag._reading import read_csv, read_json, read_parquet, read_text

__all__ = [
    "Bag",
    "Item",
    "LazyFrame",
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
