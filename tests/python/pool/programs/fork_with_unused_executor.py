import os
import sys

import coterie

executor = coterie.Executor(1, backend=sys.argv[1])
for _ in range(2):
    if os.fork() == 0:
        print(
            executor.submit(abs, -1).result(), executor.submit(os.getpid).result() != os.getppid(), flush=True
        )
        executor.shutdown()
        os._exit(0)
    os.wait()
executor.submit(abs, -1).result()
if os.fork() == 0:
    try:
        executor.submit(abs, -1)
    except coterie.StoppedError as error:
        print(error, flush=True)
    os._exit(0)
os.wait()
