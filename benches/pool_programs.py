"""Programs that use multiprocessing as people do, most of them through other packages: see `bench_programs.py`.

Each takes the module-like object that provides `Pool` and `Executor`, and returns a value by which runs are compared.
"""

# ruff: noqa: PLC0415 - a spawned worker imports this module, and should load only what its program needs

from __future__ import annotations

import ast
import collections
import concurrent.futures
import dataclasses
import datetime as dt
import decimal
import enum
import functools
import json
import multiprocessing
import re
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

Program = Callable[[Any], object]
#: For each title, the program, and the modules that are imported before the clock starts.
PROGRAMS: dict[str, tuple[Program, tuple[str, ...]]] = {}
WORKERS = 2


def program(title: str, *modules: str) -> Callable[[Program], Program]:
    def register(function: Program) -> Program:
        PROGRAMS[title] = function, modules
        return function

    return register


def log_probability(parameters: Any, times: Any, measured: Any) -> float:
    amplitude, decay, offset = parameters
    return -float(np.square(measured - amplitude * np.exp(-decay * times) - offset).sum())


@program("emcee: fit a decay", "emcee")
def fit_decay(library: Any) -> object:
    import emcee

    np.random.seed(0)  # noqa: NPY002 - emcee starts from the global generator
    random = np.random.default_rng(0)
    times = np.linspace(0, 5, 2000)
    measured = 2 * np.exp(-0.7 * times) + random.normal(scale=0.1, size=times.size)
    with library.Pool(WORKERS) as pool:
        sampler = emcee.EnsembleSampler(32, 3, log_probability, args=(times, measured), pool=pool)
        sampler.run_mcmc(random.random((32, 3)), 200)
    return sampler.get_chain().sum()


@program("SciPy: differential evolution", "scipy.optimize")
def evolve(library: Any) -> object:
    from scipy import optimize

    with library.Pool(WORKERS) as pool:
        settings = {"updating": "deferred", "seed": 0, "maxiter": 80, "polish": False}
        return optimize.differential_evolution(
            optimize.rosen, [(-1, 2)] * 10, workers=pool.map, **settings
        ).fun


@program("SciPy: grid search", "scipy.optimize")
def search_grid(library: Any) -> object:
    from scipy import optimize

    with library.Pool(WORKERS) as pool:
        return optimize.brute(optimize.rosen, [(-1, 2)] * 3, Ns=30, workers=pool.map, finish=None).tolist()


def sales(rows: int) -> Any:
    import pandas as pd

    numbers = np.arange(rows)
    return pd.DataFrame(
        {"shop": numbers % 2000, "amount": numbers / 4, "region": ["north", "south"] * (rows // 2)}
    )


def mean_amount(group: tuple[int, Any]) -> float:
    return float(group[1]["amount"].mean())


def net_amount(row: tuple[int, Any]) -> float:
    return float(row[1]["amount"] / 1.2)


def with_total(frame: Any) -> Any:
    return frame.assign(total=frame[0] + frame[1])


@program("pandas: groups", "pandas")
def map_groups(library: Any) -> object:
    with library.Pool(WORKERS) as pool:
        return sum(pool.map(mean_amount, list(sales(100_000).groupby("shop"))))


@program("pandas: rows", "pandas")
def map_rows(library: Any) -> object:
    with library.Pool(WORKERS) as pool:
        return sum(pool.map(net_amount, sales(8000).iterrows()))


@program("pandas: parts of a large frame", "pandas")
def map_frames(library: Any) -> object:
    import pandas as pd

    frame = pd.DataFrame(np.random.default_rng(0).random((1_000_000, 8)))
    parts = [frame.iloc[start : start + 125_000] for start in range(0, len(frame), 125_000)]
    with library.Pool(WORKERS) as pool:
        return [pd.concat(pool.map(with_total, parts))["total"].sum() for _ in range(3)]


@dataclasses.dataclass
class Reading:
    sensor: int
    celsius: float
    day: dt.date


def calibrate(reading: Reading) -> Reading:
    return dataclasses.replace(reading, celsius=reading.celsius + 0.5)


@program("dataclasses: calibrate readings")
def map_readings(library: Any) -> object:
    readings = [Reading(number, 20.0, dt.date(2026, 3, 1 + number % 31)) for number in range(50_000)]
    with library.Pool(WORKERS) as pool:
        return sum(reading.celsius for reading in pool.map(calibrate, readings))


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


@dataclasses.dataclass(slots=True)
class Invoice:
    key: uuid.UUID
    total: decimal.Decimal
    status: Status
    issued: dt.datetime


def invoices(count: int) -> Iterator[Invoice]:
    start = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
    for number in range(count):
        total = decimal.Decimal(number) / 100
        yield Invoice(uuid.UUID(int=number << 70), total, Status.OPEN, start + dt.timedelta(minutes=number))


def pay(invoice: Invoice) -> Invoice:
    invoice.status = Status.PAID
    return invoice


@program("a generator of invoices, with chunks")
def stream_invoices(library: Any) -> object:
    with library.Pool(WORKERS) as pool:
        return sum(invoice.total for invoice in pool.imap_unordered(pay, invoices(30_000), 200))


@program("futures of invoices")
def submit_invoices(library: Any) -> object:
    with library.Executor(WORKERS) as executor:
        futures = [executor.submit(pay, invoice) for invoice in invoices(4000)]
        return sum(future.result().total for future in concurrent.futures.as_completed(futures))


def length(vector: Any) -> Any:
    return np.sqrt(vector @ vector)


@program("NumPy: rows of an array")
def map_vectors(library: Any) -> object:
    with library.Pool(WORKERS) as pool:
        return sum(pool.map(length, np.random.default_rng(0).random((50_000, 16))))


@program("JSON lines")
def parse_lines(library: Any) -> object:
    events = (
        {
            "id": number,
            "page": {"path": f"/p/{number}", "tags": ["new", "sale"]},
            "cart": [{"item": number, "n": 1}],
        }
        for number in range(60_000)
    )
    lines = list(map(json.dumps, events))
    with library.Pool(WORKERS) as pool:
        return sum(event["id"] for event in pool.imap(json.loads, lines, 500))


def source_files() -> list[Path]:
    return sorted(Path(multiprocessing.__file__).parent.glob("*.py"))


def count_calls(path: Path) -> int:
    return sum(isinstance(node, ast.Call) for node in ast.walk(ast.parse(path.read_bytes())))


@program("tqdm: parse source files", "tqdm.contrib.concurrent")
def parse_files(library: Any) -> object:
    from tqdm.contrib.concurrent import process_map

    concurrent.futures.ProcessPoolExecutor = library.Executor  # tqdm looks it up at each call
    return sum(process_map(count_calls, source_files() * 8, max_workers=WORKERS, disable=True, chunksize=1))


def count_words(vocabulary: dict[str, int], text: str) -> collections.Counter[int]:
    return collections.Counter(vocabulary[word] for word in re.findall(r"\w+", text))


@program("count words with a vocabulary")
def map_paragraphs(library: Any) -> object:
    text = "\n\n".join(path.read_text(encoding="utf-8") for path in source_files())
    words = sorted({*re.findall(r"\w+", text), *(f"word{number}" for number in range(50_000))})
    count = functools.partial(count_words, {word: number for number, word in enumerate(words)})
    with library.Pool(WORKERS) as pool:
        return sum(map(len, pool.map(count, text.split("\n\n") * 10)))


@program("scikit-learn: predict batches", "sklearn.tree")
def predict_batches(library: Any) -> object:
    from sklearn.tree import DecisionTreeRegressor

    samples = np.random.default_rng(0).random((200_000, 8))
    model = DecisionTreeRegressor(random_state=0).fit(samples[:2000], samples[:2000].sum(axis=1))
    with library.Pool(WORKERS) as pool:
        return np.concatenate(list(pool.imap(model.predict, np.array_split(samples, 1000)))).sum()
