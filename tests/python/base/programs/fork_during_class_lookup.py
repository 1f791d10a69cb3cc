"""Fork while a thread evaluates the expression in the argument for the first time."""

import builtins
import contextlib
import os
import signal
import sys
import threading

import coterie.ring
from coterie.sim import Faults  # noqa: F401 - the expression may use it

ring = coterie.ring.ConsistentHash([])


def use():
    with contextlib.suppress(coterie.EmptyRingError):
        eval(sys.argv[1])


def held_import(name, *arguments):
    if threading.current_thread() is thread and name.startswith("coterie"):
        may_fork.set()
        has_forked.wait()
    return real_import(name, *arguments)


def use_first():
    try:
        use()
    finally:
        may_fork.set()


may_fork = threading.Event()
has_forked = threading.Event()
thread = threading.Thread(target=use_first)
real_import = builtins.__import__
builtins.__import__ = held_import
thread.start()
may_fork.wait()
if not (child := os.fork()):
    signal.alarm(20)
    use()
    os._exit(0)
has_forked.set()
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
