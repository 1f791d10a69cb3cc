"""Fork in a thread without Python's hooks. The child has no main thread, and so makes no pending calls."""

import ctypes
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import coterie

client = coterie.connect(sys.argv[1], timeout=60)
client.kv["writer"] = "parent"


def fork():
    client.kv.get("writer")  # meanwhile, the main thread begins to wait
    if (child := ctypes.PyDLL(None).fork()) == 0:
        try:
            client.kv["writer"] = "child"
        finally:
            os._exit(0)
    os.waitpid(child, 0)


with ThreadPoolExecutor() as executor:
    executor.submit(fork).result()
assert client.kv["writer"] == b"child"
