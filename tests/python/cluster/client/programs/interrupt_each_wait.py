import signal
import threading
import time

import coterie

client = coterie.connect("memory:ctrl-c")
other = coterie.connect("memory:ctrl-c")
other.lock("door").acquire()
other.election("door").campaign()
other.rate_limit("door", 1, per=600).acquire()
other.queue("door").put("item")
for wait in (
    lambda: client.lock("door").acquire(),
    lambda: client.lock("door").acquire(timeout=60),
    lambda: client.election("door").campaign(),
    lambda: client.rate_limit("door", 1, per=600).acquire(),
    lambda: client.queue("door").join(),
    lambda: next(client.watch("nothing")),
    lambda: other.lock("door2").__enter__().lost.wait(60),
):
    began = time.monotonic()
    try:
        threading.Timer(0.3, signal.raise_signal, [signal.SIGINT]).start()
        wait()
    except KeyboardInterrupt:
        assert time.monotonic() - began < 30
    else:
        raise AssertionError("not interrupted")
end = time.monotonic() + 30
while client.kv.count("\0queue/lock/door\0") != 1 or client.locks("coterie/rate_limits/"):
    assert time.monotonic() < end, "it queues still"
print("done")
