import dataclasses
import os
import sys
import tracemalloc

from coterie import bag


@dataclasses.dataclass(frozen=True)
class Key:
    number: int


def grouped(count):
    records = bag.range(count, npartitions=8).map(lambda n: (n % 100, os.urandom(10_000)))
    return records.groupby(0).persist(engine=sys.argv[1]).map(lambda group: len(group[1])).sum().compute()


counts = bag.range(80, npartitions=8).map(lambda n: Key(n % 2)).frequencies(npartitions=8)
assert counts.compute(engine=sys.argv[1]) == [(Key(0), 40), (Key(1), 40)]
tracemalloc.start()
assert grouped(5000) == 5000
assert tracemalloc.get_traced_memory()[1] < 3_000_000, tracemalloc.get_traced_memory()
