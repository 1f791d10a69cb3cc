import pickle
import sys

sys.modules["numpy"] = None
from coterie import Pool


class Buffer:
    def __init__(self, data):
        self.data = data

    def __reduce_ex__(self, protocol):
        return Buffer, (pickle.PickleBuffer(self.data),)


def grow(buffer):
    view = memoryview(buffer.data)
    view[0] = 7
    return buffer


if __name__ == "__main__":
    with Pool(1) as pool:
        grown = pool.apply(grow, (Buffer(bytearray(1 << 20)),))
        memoryview(grown.data)[1] = 8
        assert bytes(grown.data[:3]) == b"\x07\x08\x00", bytes(grown.data[:3])
        assert pool.stats().bytes_from_workers < 1 << 20
        print(pool.apply(bytes, (pool.share(b"abc"),)))
