"""Fork without Python's hooks, and use one inherited object first. Arguments: the address, and a name from `USES`."""

import ctypes
import os
import sys
import types

# Coterie keeps its threads out of such a fork only under uWSGI, whose module this stands in for.
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 0)

import coterie

client = coterie.connect(sys.argv[1], timeout=60)
prices = client.object("prices", dict)
prices["tea"] = 1
jobs = client.queue("jobs")
jobs.put("first")
jobs.get().done()
held = client.rlock("held", ttl=600)
held.acquire()
assert (prices["tea"], client.kv.get("color")) == (1, None)
USES = {
    "key": lambda: client.kv.get("color") == b"red",
    "cached read": lambda: prices["tea"] == 2,
    "queue": lambda: jobs.get(timeout=60).value == b"second",
    "lock": lambda: not held.acquire(blocking=False),
    "nothing": lambda: True,
}

reader, writer = os.pipe()
if (child := ctypes.PyDLL(None).fork()) == 0:
    os.read(reader, 1)
    sys.exit(not USES[sys.argv[2]]())
client.kv["color"] = "red"
prices["tea"] = 2
jobs.put("second")
os.write(writer, b"!")
assert os.waitpid(child, 0)[1] == 0
held.release()  # raises if the child's exit has ended the parent's lease or member
