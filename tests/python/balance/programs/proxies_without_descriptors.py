"""Run two proxies. For each line of input, wait until the second has that many clients, and use up all descriptors."""

import contextlib
import json
import os
import resource
import sys
import time

from coterie.balance import Proxy

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
other = Proxy("127.0.0.1:0", [sys.argv[1]], connect_timeout=60)
proxy = Proxy("127.0.0.1:0", [sys.argv[2]], connect_timeout=60, **json.loads(sys.argv[3]))
print(other.address, proxy.address, flush=True)
for line in sys.stdin:
    while proxy.stats().connections_open < int(line):
        time.sleep(0.01)
    with contextlib.suppress(OSError):
        while True:
            os.dup(0)
    print("full", flush=True)
