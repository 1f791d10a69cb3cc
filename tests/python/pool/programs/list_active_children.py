import multiprocessing
import os

from coterie import Executor, Pool

with Pool(2) as pool:
    workers = multiprocessing.active_children()
    assert {worker.pid for worker in workers} == {worker.pid for worker in pool._pool}
    child = os.fork()
    if child == 0:
        os._exit(len(multiprocessing.active_children()))
    assert os.waitpid(child, 0)[1] == 0
    for worker in workers:
        worker.terminate()
        worker.join()
    assert pool.map(abs, [-1, -2]) == [1, 2]
assert not multiprocessing.active_children()
with Executor(1) as executor:
    future = executor.submit(print, "called", flush=True)
    future.result()
    assert len(multiprocessing.active_children()) == 1
print(multiprocessing.active_children())
