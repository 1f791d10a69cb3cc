import multiprocessing
import sys

import coterie


def closures(number):
    table, calls, unit = {}, None, "m"

    def set_up():
        nonlocal calls
        table[unit], calls = number, 0

    def count(_):
        nonlocal calls
        calls += 1
        return calls

    return set_up, count, lambda: (table, calls, number)


if __name__ == "__main__":
    set_up, count, look = closures(5)
    context = multiprocessing.get_context(sys.argv[1]) if sys.argv[1] else None
    with coterie.Pool(1, set_up, context=context) as pool:
        print(
            pool.map(count, range(2)), pool.map(count, range(2)), pool.apply(look), pool.apply(closures(6)[2])
        )
