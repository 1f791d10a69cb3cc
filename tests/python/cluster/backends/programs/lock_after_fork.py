import ctypes
import os
import pathlib
import sys

import coterie
from coterie._cluster.backends import files

files.memory_files.DIRECTORY = pathlib.Path(sys.argv[1])
files._REUSE_FOR = 3600
lock = coterie.connect("shm://app").lock("door")
with lock:
    pass
fork = {"os.fork": os.fork, "ctypes.PyDLL(None).fork": ctypes.PyDLL(None).fork}[sys.argv[2]]
reads, writes = os.pipe()
if fork():
    lock.acquire()
    os.write(writes, b"held")
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
os.read(reads, 4)
os._exit(lock.acquire(blocking=False))
