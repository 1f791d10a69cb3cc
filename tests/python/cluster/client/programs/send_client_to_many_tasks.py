import multiprocessing
import sys

from forking import settings

import coterie


def task(client):
    return client.kv.get("color")


if __name__ == "__main__":
    with coterie.connect(**settings) as client:
        client.kv["color"] = "red"
        with multiprocessing.get_context(sys.argv[4]).Pool(1) as pool:
            print(pool.map(task, [client] * 1000, chunksize=1).count(b"red"))
