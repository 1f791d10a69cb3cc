import string
import sys
import threading

from coterie import Pool

begun = threading.Event()


class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == "slow":
            begun.set()
            for _ in range(2_000_000):
                pass


sys.meta_path.insert(0, Finder())


def load():
    try:
        import slow  # noqa: F401 - only the attempt matters
    except ImportError:
        string.LEVEL = "changed"


threading.Thread(target=load).start()
begun.wait()
with Pool(1) as pool:
    print(pool.map(lambda _: __import__("fractions") and getattr(string, "LEVEL", None), [0]))
