import os

import coterie

with coterie.connect("memory:") as client:
    first_caller = client.cached("caller", ttl=60)(os.getpid)
    assert first_caller() == os.getpid()
    if not (child := os.fork()):
        os._exit(first_caller() != os.getpid())
    assert os.waitpid(child, 0)[1] == 0
    assert first_caller() == os.getpid()
