"""After an actor has called a kept `flock`, threads install trace functions at the same time, as under coverage.py."""

import fcntl
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

from coterie.testing import actors


def lock_a_file(flock=fcntl.flock):
    with tempfile.TemporaryFile() as file:
        flock(file, fcntl.LOCK_EX)


@actors(seeds=1, faults=[])
def simulate(world):
    world.start(lock_a_file)
    world.run()


def install_often(count):
    for _ in range(count):
        sys.settrace(None)
    return count


simulate()
sys.setswitchinterval(1e-6)
with ThreadPoolExecutor(2) as threads:
    print(sum(threads.map(install_often, [200_000] * 2)))
