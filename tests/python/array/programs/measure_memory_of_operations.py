import json
import re
import sys
import threading
import time

import numpy as np  # noqa: F401 - the expressions use it

import coterie.array as da


def held():
    with open("/proc/self/status") as status:
        return int(re.search(r"RssAnon:\s+(\d+)", status.read())[1]) << 10


def watch():
    global peak
    while True:
        peak = max(peak, held())
        time.sleep(0.002)


x = da.random.default_rng(1).normal(size=(1_000_000, 20), chunks=(50_000, 20))
i = da.random.default_rng(2).integers(0, 1000, size=(1_000_000, 20), chunks=(50_000, 20))
square = da.random.default_rng(3).random((3200, 3200)) + 3200 * da.eye(3200)
peak = 0
threading.Thread(target=watch, daemon=True).start()
for work in json.loads(sys.argv[1]):
    before = peak = held()
    made = eval(work)
    made = made.sum() if made.size > 1000 else made
    made.compute(memory_limit="16 MiB", threads=1)
    print(json.dumps([work, (peak - before) >> 20]), flush=True)
