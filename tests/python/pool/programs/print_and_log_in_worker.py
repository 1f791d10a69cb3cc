import logging
import sys

from coterie import Pool


def speak(x):
    print("printed", x)
    print("complained", x, file=sys.stderr)
    logging.warning("logged %d", x)  # noqa: LOG015 - as scripts do


if __name__ == "__main__":
    logging.basicConfig(format="%(processName)s here: %(message)s")
    with Pool(1, logs=sys.argv[1] == "True") as pool:
        pool.map(speak, range(2))
        pool.close()
        pool.join()
