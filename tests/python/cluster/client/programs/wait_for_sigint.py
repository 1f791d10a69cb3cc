import threading
import time

import coterie

client = coterie.connect("memory:")
client.lock("door").acquire()


def announce():
    while client.kv.count("\0queue/lock/door\0") < 2:
        time.sleep(0.01)
    print("waiting\n", end="", flush=True)


threading.Thread(target=announce).start()
try:
    client.lock("door").acquire()
except KeyboardInterrupt:
    print("interrupted", flush=True)
