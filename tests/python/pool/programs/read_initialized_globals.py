import functools
import multiprocessing
import random
import sys

import coterie

factor, offset, calls = 1, 0, None
models, settings, generator = {}, {"unit": "m"}, random.Random(1)


class Holder:
    model = None


def load():
    global factor, calls
    factor, calls = 10, 0
    globals()["fresh"] = settings["unit"]


def set_up(name):
    load()
    models[name] = 2
    generator.seed(5)
    Holder.model = "loaded"


def scaled(number):
    return number * factor + offset


def count():
    global calls
    calls += 1
    return calls


def look():
    return models, fresh, Holder.model, generator.getstate() == random.Random(5).getstate()  # noqa: F821 - `load` sets it


if __name__ == "__main__":
    how = sys.argv[1]
    if how == "new interpreter":
        from coterie._pool import forks

        forks.obstacle = lambda: "a planted obstacle"
    context = multiprocessing.get_context(how) if how in ("spawn", "forkserver") else None
    with coterie.Pool(1, functools.partial(set_up, "a"), context=context) as pool:
        print(pool.map(scaled, range(3)), pool.map(lambda number: number * factor, range(3)))
        print(pool.apply(look), pool.apply(lambda: (models, fresh, Holder.model)))  # noqa: F821 - `load` sets it
        print([pool.apply(count) for _ in range(3)], pool.apply(lambda: calls))
        print([pool.map(lambda _: (count(), calls), range(2)) for _ in range(2)], pool.apply(count))
        # Globals that the initializer has not changed still come from the caller.
        offset, settings["unit"] = 5, "km"
        print(pool.apply(lambda: (factor + offset, settings)))
    with coterie.Executor(1, context, lambda: set_up("b")) as executor:
        print(executor.submit(lambda: (factor, models)).result())
