import os

import coterie

with coterie.connect("memory:") as client:
    prices, mirror = client.object("prices", dict), client.mirror("")
    prices["tea"] = 1
    if not os.fork():
        for read in (lambda: prices["tea"], lambda: len(mirror), lambda: mirror["tea"]):
            try:
                print(read())
            except coterie.StoppedError:
                print("stopped")
        os._exit(0)
    os.wait()
    print(prices["tea"])
