import re
import sys
import time

from coterie import Pool


def used():
    return sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s+(\d+)", open("/proc/self/status").read()))) >> 10


def work(table, number):
    time.sleep(60)


table = b"x" * (20 << 20)
with Pool(2) as pool:
    before = used()
    if sys.argv[1] == "calls":
        results = [pool.apply_async(work, (table, number)) for number in range(40)]
    else:
        results = pool.starmap_async(work, [(table, number) for number in range(40)])
    print(used() - before)
