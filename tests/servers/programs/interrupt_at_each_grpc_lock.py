import itertools
import signal
import sys
import threading

import ray

from coterie import bag

# Ray can abort in `CompletePendingTask` when tasks as short as these are canceled.
ray.cancel = lambda reference: None
signal.signal(signal.SIGINT, signal.default_int_handler)
enter = threading.Condition.__enter__


def enter_and_interrupt(condition):
    global locks_left
    enter(condition)
    caller = sys._getframe(1)
    if caller.f_code.co_name == "__del__":  # Python drops what a finalizer raises
        return
    is_grpc = caller.f_globals["__name__"].startswith("grpc")
    if is_grpc and threading.current_thread() is threading.main_thread():
        locks_left -= 1
        if locks_left == 0:
            signal.raise_signal(signal.SIGINT)


def compute():
    assert bag.range(4, npartitions=2).sum().compute(engine=sys.argv[1]) == 6


compute()
threading.Condition.__enter__ = enter_and_interrupt
for position in itertools.count(1):
    locks_left = position
    try:
        compute()
    except KeyboardInterrupt:
        compute()
    else:
        assert locks_left > 0, "an interrupt was lost"
        assert position > 1, "gRPC took no lock"
        break
threading.Condition.__enter__ = enter
