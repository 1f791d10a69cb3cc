import contextlib
import itertools
import os
import sys

import coterie
from coterie.django import Cache

cache = Cache("", {})
stored = 0
for number in itertools.count():
    with contextlib.suppress(coterie.QuotaError):
        key = f"{os.getpid()}-{number}" if sys.argv[1] == "new keys" else "key"
        if sys.argv[1] == "touch" and cache.touch(key):
            stored += 15_000
        else:
            cache.set(key, bytes(15_000), None)
            stored += 15_000
    if os.path.exists("stop") and number > 1000:
        break
    if number == 100:
        print("started", flush=True)
print(stored)
