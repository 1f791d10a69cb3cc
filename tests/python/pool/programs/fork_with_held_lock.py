import threading

import numpy as np

from coterie import Pool

held = threading.Event()


def draw():
    with np.random.get_bit_generator().lock:
        held.set()
        threading.Event().wait()


threading.Thread(target=draw, daemon=True).start()
held.wait()
with Pool(2) as pool:
    print(pool.map(lambda x: x + 1, range(3)))
