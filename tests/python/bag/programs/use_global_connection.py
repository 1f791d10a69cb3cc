import multiprocessing
import socket
import warnings

from coterie import bag

connection = socket.socket()
connection.bind(("127.0.0.1", 0))


def port(_):
    return connection.getsockname()[1]


if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    with connection, warnings.catch_warnings(record=True) as caught:
        [theirs] = bag.from_sequence([0]).map(port).compute(processes=1)
        print(theirs != port(0), *(each.message for each in caught))
