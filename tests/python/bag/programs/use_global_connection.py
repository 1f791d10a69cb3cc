import multiprocessing
import socket

from coterie import ConfigError, bag

connection = socket.socket()
connection.bind(("127.0.0.1", 0))
OFFSET = 0


def port(_):
    return connection.getsockname()[1] + OFFSET


if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    with connection:
        [theirs] = bag.from_sequence([0]).map(port).compute(processes=1)
        print(theirs != port(0))
        OFFSET = 1
        try:
            bag.from_sequence([0]).map(port).compute(processes=1)
        except ConfigError as error:
            print(error)
        print(bag.from_sequence([0]).map(port).compute(processes=1, settings=[]) != [port(0)])
