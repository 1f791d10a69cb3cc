"""Uses each part of a client and of tasks that is imported late, for the first time, in the situation that the argument names."""

import asyncio
import atexit
import os
import signal
import sys
import threading
import time

import coterie
from coterie.tasks import Tasks


def use_everything():
    with coterie.connect("memory:") as client:
        client.barrier("barrier", 1).wait()
        client.cached("cached", ttl=5)(abs)(-1)
        client.counter("counter").add(1)
        client.mirror("mirror").close()
        client.object("object", dict)["key"] = 1
        client.rate_limit("limit", 1, per=1).acquire()
        client.service("service").close()
        tasks = Tasks("tasks", client)
        task = tasks.task(abs)
        job = task.enqueue(-1)
        tasks.drain()
        assert job.result() == 1
        if sys.argv[1] != "exit":  # then Python's executors accept no work
            job = asyncio.run(task.aenqueue(-2))
            tasks.work(burst=True)
            assert job.result() == 2
    assert coterie.transaction
    print("used", flush=True)


class SlowFinder:
    """Holds up the import of shared objects in the middle."""

    has_begun = threading.Event()

    def find_spec(self, name, *_):
        if name.endswith(".objects.replicas"):
            self.has_begun.set()
        elif self.has_begun.is_set() and threading.current_thread().name == "importer":
            time.sleep(0.01)


def use_in_child():
    hooks = []
    register = os.register_at_fork
    os.register_at_fork = lambda **named: (hooks.extend(named), register(**named))
    if os.fork() == 0:
        signal.alarm(60)
        assert "before" not in hooks
        inherited = set(sys.modules)
        use_everything()
        print(*(name for name in sys.modules.keys() - inherited if name.startswith("coterie")), flush=True)
        os._exit(0)
    os.wait()


if sys.argv[1] == "exit":
    atexit.register(use_everything)
else:
    if sys.argv[1] == "fork during import":
        sys.meta_path.insert(0, SlowFinder())
        threading.Thread(target=lambda: coterie.client.SharedObject, name="importer").start()
        SlowFinder.has_begun.wait()
    use_in_child()
