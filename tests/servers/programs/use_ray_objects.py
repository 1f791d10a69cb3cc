"""Passes Ray's objects to tasks and back. The argument is an address, or "local"."""

import gc
import sys

import ray
import tables

import coterie
import coterie.array as da
from coterie import bag
from coterie._distributed import local_ray

if sys.argv[1] == "local":
    local_ray.start(2)
    engine = "ray"
else:
    engine = sys.argv[1]
    ray.init(engine)


def read(reference):
    return ray.get(reference, timeout=30)


def fail_with_reference():
    raise ValueError(ray.put(7))


def remember(reference):
    global remembered
    remembered = reference


@ray.remote(num_cpus=0)
class Doubler:
    def double(self, number):
        return 2 * number


connected_to = ray.get_runtime_context().gcs_address if engine == "ray" else engine
try:
    coterie.Pool(engine="ray://" + connected_to.removeprefix("ray://").replace("127.0.0.1", "localhost"))
except coterie.ConfigError as error:
    assert f"connected to Ray at {connected_to}," in str(error)
    assert "engine='ray'" in str(error)
else:
    raise AssertionError

# Each step has a new object, because a worker remembers those that it has read.
with coterie.Pool(2, remember, (ray.put(1),), engine=engine, settings=["tables.TABLE"]) as pool:
    assert pool.apply(lambda: read(remembered)) == 1
    # The program keeps none of these references.
    pending = pool.map_async(read, [ray.put(number) for number in range(5)])
    gc.collect()
    assert pending.get() == [0, 1, 2, 3, 4]
    assert list(pool.imap(read, (ray.put(number) for number in range(2)))) == [0, 1]
    table = ray.put(5)
    assert pool.apply(lambda: read(table)) == 5
    assert read(pool.map(ray.put, [6, 7])) == [6, 7]
    assert pool.apply(read, [pool.apply(ray.put, [8])]) == 8
    tables.TABLE = ray.put(9)
    assert pool.apply(tables.read) == 9
    tables.TABLE = [ray.put(10), ray.put(11)]
    assert pool.apply(tables.read) == [10, 11]
    doubler = Doubler.remote()
    assert pool.apply(lambda actor: read(actor.double.remote(5)), [doubler]) == 10
    try:
        pool.apply(fail_with_reference)
    except ValueError as error:
        assert read(error.args[0]) == 7
    else:
        raise AssertionError

references = bag.from_sequence([ray.put(number) for number in range(4)], npartitions=2)
assert references.map(read).compute(engine=engine) == [0, 1, 2, 3]
shuffled = (
    bag.from_sequence(range(4), npartitions=2)
    .map(lambda n: (n % 2, ray.put(n)))
    .groupby(lambda pair: pair[0])
)
groups = shuffled.compute(engine=engine)
assert {key: [read(one) for _, one in pairs] for key, pairs in groups} == {0: [0, 2], 1: [1, 3]}
offset = ray.put(3)
assert (
    da.zeros(4, chunks=2).map_blocks(lambda x: x + read(offset), dtype=float).sum().compute(engine=engine)
    == 12
)
