"""Objects whose pickles another release may read. This file runs with this build and with the last release."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import io
import operator
import os
import pickle
import pkgutil
import re
import runpy
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import cloudpickle
import numpy as np

import coterie
import coterie.array as da
from coterie import aio, bag, textbook
from coterie.client import Client
from coterie.tasks import Tasks
from support.arrays import routines

RECORDER = Path(__file__).parents[3] / "scripts" / "record_release.py"
# Several outputs, and unknown lengths.
MORE_ARRAY_CASES = """
apply_gufunc: np.modf, "()->(),()", x, output_dtypes=(float, float)
apply_gufunc: np.modf, "()->(),()", x, output_dtypes=(object, float)
map_blocks: np.sort, v[v > 0.5], dtype=float
moveaxis: x[x[:, 0] > 0.5], 0, 1
"""


def names_in(data: bytes) -> set[str]:
    """Load a pickle, and return each ``module:name`` of Coterie in it, also in the pickles of arrays' expressions."""
    names = set()

    class Unpickler(pickle.Unpickler):
        def find_class(self, module, name):
            if module.partition(".")[0] == "coterie":
                names.add(f"{module}:{name}")
            found = super().find_class(module, name)
            is_nested = found is pickle.loads or (module, name) == ("coterie.array._array", "_unpickled")
            return load if is_nested else found

    def load(data):
        return Unpickler(io.BytesIO(data)).load()

    load(data)
    return names


def public_names() -> dict[str, object]:
    """Return each public class and function by its ``module:name``."""
    modules = [module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.")]
    return {
        f"{module.__name__}:{name}": value
        for module in (import_module(name) for name in ["coterie", *modules] if "._" not in name)
        for name in getattr(module, "__all__", ())
        if callable(value := getattr(module, name))
    }


def errors() -> dict[str, object]:
    """Return an instance of each private subclass of `CoterieError` that a module defines."""
    root = Path(coterie.__file__).parent
    bases = "|".join(
        name for name in dir(coterie.exceptions) if name.endswith("Error") and hasattr(coterie, name)
    )
    instances = {}
    for file in root.rglob("*.py"):
        module = ".".join(file.relative_to(root.parent).with_suffix("").parts)
        for name in re.findall(rf"^class (\w+)\((?:{bases})\b", file.read_text("utf-8"), re.MULTILINE):
            if "._" in f"{module}.{name}":
                with contextlib.suppress(ImportError):  # of an optional dependency
                    instances[name] = getattr(import_module(module), name)("message")
    return instances


def recorded_objects() -> dict[str, object]:
    """Return what `record_release.py` pickles: an instance of each public class that needs no cluster."""
    script = runpy.run_path(str(RECORDER))
    ledger = textbook.Ledger(["a", "b", "c", "d"], seed=7)
    ledger.append("Bob pays Cid 2")
    samples = (script["sample"](kind, names[0]) for kind, names in script["public_classes"]().items())
    values = {
        expression: eval(expression, script) for expression in [*script["VALUES"], *filter(None, samples)]
    }
    return values | script["rings"]() | script["models"]() | script["other_objects"](ledger)


def bags() -> dict[str, object]:
    """Return bags and items of each kind. Some read files, which this writes into the current directory."""
    programs = runpy.run_path(str(Path(__file__).parents[2] / "python/bag/test_stored_bags.py"))["programs"]()
    numbers = bag.range(6, npartitions=2)
    more = {
        "filter": numbers.filter(bool).flat_map(range),
        "unzip": numbers.map(divmod, 2).unzip(2)[1],
        "concat": bag.concat([numbers, bag.from_sequence([1, 2])]),
        "to_dataframe": numbers.to_dataframe(),
        **{name: getattr(numbers, name)() for name in ("all", "any", "max", "min", "sum", "var")},
    }
    return {f"bag {name}": each for name, each in [*enumerate(programs), *more.items()]}


def arrays() -> dict[str, object]:
    """Return the lazy results of each array function. Their pickles name the functions that compute the blocks."""
    generator = np.random.default_rng(0)
    elements = {name: generator.random(shape) for name, shape in routines.shapes_for(4096, row=32).items()}
    elements["s"] = elements["s"] @ elements["s"].T + np.eye(64)  # positive definite
    cases = [
        case
        for table in (routines.STREAMING, routines.WAITING, routines.WHOLE)
        for case in routines.cases(table)
    ]
    cases += routines.cases(MORE_ARRAY_CASES)
    if not find_spec("bottleneck"):
        cases = [case for case in cases if case[0] not in ("xarray.ffill", "xarray.bfill")]
    results = {}
    for name, arguments in cases:
        sources = {key: da.from_array(x, (len(x) // 2, *x.shape[1:])) for key, x in elements.items()}
        for number, result in enumerate(routines.apply(name, arguments, sources)):
            results[f"{name}({arguments})[{number}]"] = result
    return results


def handles(client: Client) -> dict[str, object]:
    """Return a client, and each of its objects that can be pickled."""
    counter = client.counter("pickled counter")
    tasks = Tasks("pickled tasks", client)
    task = tasks.task(operator.add, name="add")
    cached = client.cached("pickled cache", ttl=60)

    class Prices:
        @cached
        def get(self, number):
            return -number

    return {
        "client": client,
        "kv": client.kv,
        "object": client.object("pickled object", dict),
        "counter": counter,
        "copy of a counter": copy.copy(counter),
        "queue": client.queue("pickled queue"),
        "Tasks": tasks,
        "Task": task,
        "Task with options": task.options(priority=1),
        "Job": task.enqueue(2, 3),
        "periodic Task": Tasks("pickled schedule", client).task(os.getpid, cron="0 1 * * *"),
        "cached function": cached(lambda number: -number),
        "cached method": vars(Prices)["get"],
        "class of a cached method": type(vars(Prices)["get"]),
    }


def names_in_pickles(objects: dict[str, object]) -> set[str]:
    """Return what the pickles of pickle and cloudpickle name. Only the latter can pickle a cached function by value."""
    pickles = [cloudpickle.dumps(each) for each in objects.values()]
    pickles += [pickle.dumps(each) for name, each in objects.items() if not name.startswith("cached")]
    return {name for data in pickles for name in names_in(data)}


def pickle_asynchronous_handles(cluster: coterie.Cluster, dumps: Callable[[object], bytes]) -> bytes:
    async def main() -> bytes:
        async with aio.connect(cluster.url, secret=cluster.secret, timeout=30) as client:
            shared = await client.object("pickled object", dict)
            return dumps([client, client.kv, shared, client.queue("pickled queue")])

    return asyncio.run(main())
