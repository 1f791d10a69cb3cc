"""Drop a client that holds locks, and then end as the argument says."""

import atexit
import logging
import sys
import threading
import time

import coterie

logged = threading.Event()
logging.lastResort.flush = logged.set


def take_locks():
    client = coterie.connect("local:store")
    client.lock("nightly").acquire()
    client.election("cleaner").campaign()
    client.semaphore("uploads", 2).acquire()
    client.rwlock("table").reading().acquire()
    client.lease().put("alive", "yes")  # its lock is Coterie's own
    return client.kv


match sys.argv[1]:
    case "goes on":
        take_locks()
        logged.wait(60)
    case "goes on in a thread":
        take_locks()
        threading.Thread(target=logged.wait, args=(60,)).start()
    case "handles an error":
        try:
            [take_locks(), int("no number")]
        except ValueError:
            logged.wait(60)
    case "ends":
        take_locks()
    case "ends with a slow exit handler":
        take_locks()
        atexit.register(time.sleep, 2)
