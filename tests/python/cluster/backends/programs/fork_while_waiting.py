import fcntl
import os
import pathlib
import sys
import threading

import coterie

client = coterie.connect(f"file://{sys.argv[1]}")
with client.lock("door") as first:
    path = os.fsdecode(first.key)


def descriptors():
    return sum(os.path.realpath(link) == path for link in pathlib.Path("/proc/self/fd").iterdir())


with open(path, "w") as holder:
    fcntl.flock(holder, fcntl.LOCK_EX)
    waiting = threading.Event()
    nap = coterie._cluster.backends.files._File.nap
    coterie._cluster.backends.files._File.nap = lambda *arguments: (waiting.set(), nap(*arguments))
    threading.Thread(target=client.lock("door").acquire, daemon=True).start()
    waiting.wait()
    if not (child := os.fork()):
        os._exit(descriptors() - 1)  # the holder's
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
