"""Add to a number in a file under a lock, and print the tokens."""

import sys
import time
from pathlib import Path

import coterie

number = Path("number")
with coterie.connect(sys.argv[1]) as client:
    print("ready", flush=True)
    input()
    for turn in range(100):
        with client.lock("door") as lock:
            before = int(number.read_text())
            time.sleep(0.0005)
            number.write_text(str(before + 1))
            print(lock.token)
        # Pause now and then, so that the lock's file is sometimes deleted.
        time.sleep(0.01 * (turn % 2))
