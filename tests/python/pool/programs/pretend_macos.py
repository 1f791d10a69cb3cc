import logging
import sys

sys.platform = "darwin"
import coterie


def square(x):
    logging.getLogger("tale").warning("heard of %d", x)
    return x * x


class Keep(logging.Handler):
    def emit(self, record):
        heard.append(record.getMessage())


if __name__ == "__main__":
    heard = []
    logging.getLogger().addHandler(Keep())
    with coterie.Pool(2) as pool:
        print(type(pool._runtime.starter).__name__, pool._pool[0]._start_method, pool.map(square, range(4)))
        print(pool.map(len, [bytes(1 << 20)] * 3))
        with coterie.Executor(1) as executor:
            print(executor.submit(square, 5).result())
    print(sorted(heard))
