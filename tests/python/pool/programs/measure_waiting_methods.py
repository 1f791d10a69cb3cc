"""Print by how many MiB the memory grows while the calls in the argument wait."""

import re
import sys
import time

from coterie import Pool


class Model:
    def __init__(self):
        self.table = bytearray(400_000)

    def run(self, number):
        time.sleep(60)


def used():
    return sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s+(\d+)", open("/proc/self/status").read()))) >> 10


model = Model()
with Pool(2) as pool:
    before = used()
    results = eval(sys.argv[1])
    print(used() - before)
