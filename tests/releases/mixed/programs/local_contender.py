"""Takes turns at a lock and logs each turn. It fails if it meets a second holder, or loses the lock."""

import fcntl
import os
import time
from pathlib import Path

import coterie

client = coterie.connect("local:store", timeout=60)
client.status()
print(flush=True)
while True:
    with client.lock("door") as lock, Path("log").open("a") as log:
        # The kernel refuses this while another living process is in this block.
        fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
        count = int(client.kv.get("count") or 0) + 1
        time.sleep(0.05)
        client.kv["count"] = str(count)
        log.write(f"{os.getpid()} {lock.token} {count}\n")
