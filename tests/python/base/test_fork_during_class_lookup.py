"""The compiled module looks up Python's classes only once. A fork during such a lookup must not block the child."""

import pytest
from programs import run_python

PROGRAM = """
import builtins, contextlib, os, signal, sys, threading
import coterie.ring
from coterie.sim import Faults

ring = coterie.ring.ConsistentHash([])

def use():
    with contextlib.suppress(coterie.EmptyRingError):
        {use}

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
"""


@pytest.mark.unix("fork")
@pytest.mark.parametrize(
    "use", ['ring.get("key")', "Faults.swarm().draw(1, members=3)"], ids=["exception", "dataclass"]
)
def test_a_child_goes_on_if_a_thread_was_at_a_first_use_during_the_fork(use):
    done = run_python("-Wignore::DeprecationWarning", "-c", PROGRAM.format(use=use))
    assert (done.returncode, done.stderr) == (0, "")
