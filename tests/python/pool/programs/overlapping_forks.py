"""Two threads fork at the same time. Prints whether the garbage collector runs in each child, and then in the parent."""

import gc
import os
import threading

both_are_forking = threading.Barrier(2, timeout=30)
# This hook is registered before Coterie's, so it runs after it.
os.register_at_fork(before=both_are_forking.wait)


def fork():
    if (child := os.fork()) == 0:
        os._exit(int(gc.isenabled()))
    results.append(bool(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])))


import coterie._base.fork_hooks  # noqa: F401 - see above

results = []
threads = [threading.Thread(target=fork) for _ in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(*results, gc.isenabled())
