import io
import multiprocessing
import sys
import warnings

import coterie

lock = multiprocessing.Lock()


def task():
    with lock:
        sys.stdout.buffer.write(b"bytes\n")
        warnings.warn("from a task", stacklevel=1)


sys.stdout, sys.stderr = io.StringIO(), io.StringIO()
with coterie.Pool(1) as pool:
    pool.apply(task)
    pool.close()
    pool.join()
output, errors, sys.stderr = sys.stdout.getvalue(), sys.stderr.getvalue(), sys.__stderr__
assert output == "bytes\n" and "from a task" in errors, (output, errors)
