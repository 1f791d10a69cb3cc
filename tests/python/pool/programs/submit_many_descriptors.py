import functools
import resource
import socket
import time

import coterie

resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))


def close(connection, number=0):
    connection.close()
    return 1


with socket.socket() as unused, coterie.Executor(1) as executor:
    function = functools.partial(close, unused)
    for submit in (
        lambda: executor.map(function, range(150)),
        lambda: executor.map(close, [unused] * 150),
        lambda: (each.result() for each in [executor.submit(function, 0) for _ in range(150)]),
    ):
        executor.submit(time.sleep, 0.2)
        print(sum(submit()))
