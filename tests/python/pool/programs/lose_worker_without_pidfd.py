import ctypes
import errno
import os
import signal
import struct

calls = ctypes.CDLL(None, use_errno=True)
filters = b"".join(
    struct.pack("HBBI", *each)
    for each in [
        (0x20, 0, 0, 0),  # the number of the call
        (0x15, 0, 1, 434),
        (0x06, 0, 0, 0x00050000 | errno.ENOSYS),
        (0x06, 0, 0, 0x7FFF0000),
    ]
)
kept = ctypes.create_string_buffer(filters, len(filters))
program = struct.pack("HxxxxxxP", len(filters) // 8, ctypes.addressof(kept))
assert calls.prctl(38, 1, 0, 0, 0) == 0
assert calls.prctl(22, 2, program, 0, 0) == 0
assert calls.syscall(434, os.getpid(), 0) == -1  # pidfd_open, which not every build of Python offers
import coterie


def work(x):
    if x == 7:
        os.kill(os.getpid(), signal.SIGKILL)
    return x


with coterie.Pool(2) as pool:
    outcomes = list(pool.imap(work, range(20), outcomes=True))
    assert [o.index for o in outcomes if o.error] == [7], outcomes
    assert isinstance(outcomes[7].error, coterie.WorkerDiedError)
    assert pool.map(abs, range(20)) == list(range(20))
with coterie.Pool(1, task_timeout=0.3) as pool:
    import time

    try:
        pool.apply(time.sleep, (60,))
    except coterie.TaskTimeoutError:
        print("seen")
