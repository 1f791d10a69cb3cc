import dataclasses
import functools
import multiprocessing
import sys
import threading

import coterie

lock, calls, unit = threading.Lock(), {}, None


def count(name):
    with lock:
        calls[name] = calls.get(name, 0) + 1
        return calls[name]


def logged(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


@logged
def decorated():
    return count("decorated")


@logged
def set_up():
    count("decorated")


@functools.lru_cache(0)
def cached():
    return count("cached")


try:
    import a_missing_module  # noqa: F401 - the import has to fail
except ImportError:

    def conditional():
        return count("conditional")

    class Conditional:
        def __call__(self):
            return count("class")


def redefined():
    return "imported"


@logged
def decorated_twice():
    return "imported"


if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])

    def redefined():
        return "guarded"

    @logged
    def decorated_twice():
        return "guarded"

    @dataclasses.dataclass
    class Point:
        x: int

    def set_unit():
        global unit
        unit = "m"

    with coterie.Pool(1, set_up, context=context) as pool:
        print([pool.apply(each) for each in (decorated, cached, conditional, Conditional()) for _ in "ab"])
        print(pool.apply(redefined), pool.apply(decorated_twice), pool.map(Point, [1]) == [Point(1)])
    with coterie.Executor(1, context, set_unit, max_tasks_per_child=1) as executor:
        print([executor.submit(lambda: unit).result() for _ in "ab"])
