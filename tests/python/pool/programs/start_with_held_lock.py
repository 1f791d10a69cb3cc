import logging
import sys
import threading
import types

import coterie

held, release = threading.Event(), threading.Event()
hooks = sys.modules["slow_hooks"] = types.ModuleType("slow_hooks")
hooks.wait = lambda: (held.set(), release.wait(60))
handler = logging.StreamHandler()
logging.root.addHandler(handler)


def hold_handler():
    with handler.lock:
        hooks.wait()


def need_handler(x):
    logging.getLogger("a").warning("from a worker")
    return x


def hold_module():
    import slow_module  # noqa: F401 - the import holds the lock


def need_module(x):
    sys.modules.setdefault("slow_hooks", types.SimpleNamespace(wait=lambda: None))
    import slow_module

    return slow_module.answer


hold, need = {"handler": (hold_handler, need_handler), "module": (hold_module, need_module)}[sys.argv[1]]
thread = threading.Thread(target=hold, daemon=True)
thread.start()
held.wait(30)
with coterie.Pool(2, settings=[]) as pool:  # the half-imported module differs from the workers'
    print(pool.map_async(need, range(4)).get(30))
release.set()
