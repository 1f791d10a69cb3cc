import os
import resource
import sys

import coterie

MIB = 1 << 20


def mapped():
    return int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()


def limit():
    resource.setrlimit(resource.RLIMIT_AS, (LIMIT, LIMIT))


def work(data):
    limit()
    assert len(bytearray(100 * MIB)) == 100 * MIB
    return data + b"!"


LIMIT = mapped() + 700 * MIB
with coterie.Pool(
    1, limit if sys.argv[1] == "initializer" else None, retries=int(sys.argv[2]), memory_limit="8 GiB"
) as pool:
    # These buffers stay in shared memory, so that later buffers are far from its start.
    shared = [pool.share(bytes(200 * MIB)) for _ in range(4)]
    for size in 1, 100_000, 100 * MIB, 3 * MIB, 100 * MIB:
        data = os.urandom(size)
        assert pool.apply(work, (data,)) == data + b"!"
    assert [pool.apply(len, (each,)) for each in shared] == [200 * MIB] * 4
    try:
        pool.apply(len, (pool.share(bytes(800 * MIB)),))
    except MemoryError as error:
        print(error)
    assert pool.stats().deaths == 0
