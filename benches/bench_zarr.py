"""Compares reads and writes of Zarr arrays with Dask's, and with a bare loop over the same files.

    python benches/bench_zarr.py [--rounds 5] [--only local gil remote]

`local` takes the mean of 166 MB of float32 under Zstandard, and writes them, for three chunk sizes. The bare loop reads,
decodes and sums each file on a pool of threads. The contestants take turns, and the figures are medians.

`gil` measures the share of CPU time under the GIL for reductions of 1 MB chunks. A timer of CPU time (`ITIMER_PROF`)
interrupts the running thread, and a signal handler in C asks `PyGILState_Check` whether that thread holds the GIL.

`remote` reads small chunks from a web server on loopback that delays each response by 30 ms, and counts the requests.

Targets: at most 1.2 times the bare loop's time, at most 5% under the GIL, and no more requests than Dask. Needs Linux, a
C compiler, dask, zarr, xarray and aiohttp.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ctypes
import functools
import multiprocessing
import os
import signal
import socket
import subprocess
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import dask.array
import numcodecs
import numpy as np
import xarray as xr
import zarr
from aiohttp import web
from figures import record

import coterie.array

warnings.simplefilter("ignore")
LIBRARIES = {"Dask": dask.array, "Coterie": coterie.array}
SHAPE = (1440, 120, 240)
LATENCY = 0.03
GIL_SAMPLES = 1000
GIL_SAMPLER = """
#include <signal.h>
extern int PyGILState_Check(void);
long samples, held;
static void sample(int number) {
    __sync_fetch_and_add(&samples, 1);
    __sync_fetch_and_add(&held, PyGILState_Check());
}
void install(void) { signal(SIGPROF, sample); }
"""
SELECTIONS: dict[str, Callable[[Any], Any]] = {
    "all 600 chunks": lambda x: x.mean(),
    "every tenth chunk": lambda x: x[::10].mean(),
    "5 rows": lambda x: x[[3, 90, 91, 300, 599]].mean(),
    "a time series": lambda x: x[:, 5],
    "median over all": lambda x: np.median(x, axis=0),
}


@functools.cache
def temperatures() -> Any:
    return (270 + np.random.default_rng(0).standard_normal(SHAPE, "f4")).round(2)


def in_turns(contestants: dict[str, Callable[[], object]], rounds: int) -> dict[str, list[float]]:
    seconds: dict[str, list[float]] = {name: [] for name in contestants}
    for _ in range(rounds):
        for name, run in contestants.items():
            start = time.perf_counter()
            run()
            seconds[name].append(time.perf_counter() - start)
    return seconds


def bare_mean(directory: str) -> float:
    def total(path: Path) -> float:
        return float(np.frombuffer(numcodecs.Zstd().decode(path.read_bytes()), "f4").sum())

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:
        return sum(threads.map(total, Path(directory).glob("c/*/0/0"))) / temperatures().size


def bare_write(days: int) -> None:
    def write(start: int) -> None:
        Path(directory, str(start)).write_bytes(numcodecs.Zstd().encode(temperatures()[start : start + days]))

    with (
        tempfile.TemporaryDirectory() as directory,
        ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads,
    ):
        list(threads.map(write, range(0, SHAPE[0], days)))


def mean_with(library: Any, directory: str) -> None:
    np.testing.assert_allclose(library.from_zarr(directory).mean().compute(), 270, atol=0.01)


def write_with(library: Any, x: Any) -> None:
    with tempfile.TemporaryDirectory() as directory:
        library.to_zarr(x, directory)


def report(workload: str, seconds: dict[str, list[float]]) -> None:
    bare, theirs, ours = (median(seconds[name]) for name in ("bare loop", *LIBRARIES))
    print(
        f"{workload:26}{bare:9.2f}{theirs:9.2f}{ours:12.2f}{ours / bare:16.2f}{theirs / ours:15.2f}",
        flush=True,
    )
    for peer in ("bare loop", "Dask"):
        record(workload, peer, "s", theirs=seconds[peer], ours=seconds["Coterie"])


def compare_local(rounds: int) -> None:
    print(
        f"\n{'':26}{'bare: s':>9}{'Dask: s':>9}{'Coterie: s':>12}{'time over bare':>16}{'times as fast':>15}"
    )
    for days in (1, 9, 30):
        chunks = (days, *SHAPE[1:])
        size = f"chunks of {temperatures()[:days].nbytes / 1e6:.1f} MB"
        with tempfile.TemporaryDirectory() as directory:
            zarr.create_array(directory, data=temperatures(), chunks=chunks)
            means = {name: functools.partial(mean_with, one, directory) for name, one in LIBRARIES.items()}
            report(
                f"mean, {size}",
                in_turns({"bare loop": functools.partial(bare_mean, directory), **means}, rounds),
            )
        writes = {
            name: functools.partial(write_with, one, one.from_array(temperatures(), chunks))
            for name, one in LIBRARIES.items()
        }
        report(
            f"write, {size}", in_turns({"bare loop": functools.partial(bare_write, days), **writes}, rounds)
        )


def build_sampler(directory: Path) -> ctypes.CDLL:
    (directory / "sampler.c").write_text(GIL_SAMPLER)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "sampler.so", "sampler.c"], cwd=directory, check=True)
    sampler = ctypes.CDLL(str(directory / "sampler.so"))
    sampler.install()
    return sampler


def share_under_gil(sampler: ctypes.CDLL, lazy: Any) -> float:
    lazy.compute()  # the libraries import more at their first use
    samples, held = (ctypes.c_long.in_dll(sampler, name) for name in ("samples", "held"))
    samples.value = held.value = 0
    signal.setitimer(signal.ITIMER_PROF, 0.001, 0.001)
    while samples.value < GIL_SAMPLES:
        lazy.compute()
    signal.setitimer(signal.ITIMER_PROF, 0)
    return held.value / samples.value


def reductions(name: str, directory: Path) -> dict[str, Any]:
    data = xr.open_dataset(directory, engine="zarr", chunks={}, chunked_array_type=name.lower())
    return {
        "mean": LIBRARIES[name].from_zarr(str(directory / "plain")).mean(),
        "maximum, Blosc": LIBRARIES[name].from_zarr(str(directory / "blosc")).max(axis=0),
        "xarray's mean": data.plain.mean("time").data,
        "xarray's mean, packed": data.packed.mean("time").data,
    }


def compare_gil(_rounds: int) -> None:
    print(f"\n{'CPU time under the GIL':26}{'Dask':>9}{'Coterie':>9}")
    chunks = {"chunks": (9, *SHAPE[1:])}
    packed = {"chunks": (18, *SHAPE[1:]), "dtype": "i2", "scale_factor": 0.01, "_FillValue": -32767}
    encoding = {
        "plain": chunks,
        "blosc": chunks | {"compressors": zarr.codecs.BloscCodec()},
        "packed": packed,
    }
    data = xr.Dataset(dict.fromkeys(encoding, (("time", "lat", "lon"), temperatures())))
    with tempfile.TemporaryDirectory() as name:
        sampler = build_sampler(Path(name))
        data.to_zarr(directory := Path(name, "data"), encoding=encoding)
        theirs, ours = (reductions(library, directory) for library in LIBRARIES)
        for workload in ours:
            shares = [share_under_gil(sampler, one[workload]) for one in (theirs, ours)]
            print(f"{workload:26}{shares[0]:9.1%}{shares[1]:9.1%}", flush=True)


def serve(listener: socket.socket, directory: str, requests: Any) -> None:
    async def respond(request: web.Request) -> web.Response:
        requests.value += 1
        await asyncio.sleep(LATENCY)
        path = Path(directory, request.match_info["key"])
        return web.Response(body=path.read_bytes()) if path.is_file() else web.Response(status=404)  # noqa: ASYNC240 - the files are small

    application = web.Application()
    application.router.add_get("/{key:.*}", respond)
    web.run_app(application, sock=listener, print=None, access_log=None)


@contextlib.contextmanager
def web_server(directory: str) -> Iterator[tuple[str, Any]]:
    context = multiprocessing.get_context("fork")
    requests = context.Value("q")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = context.Process(target=serve, args=(listener, directory, requests))
        server.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}", requests
        finally:
            server.kill()


def compare_remote(rounds: int) -> None:
    print(
        f"\n{'30 ms of latency':26}{'Dask: requests':>16}{'s':>7}{'Coterie: requests':>19}{'s':>7}{'times as fast':>15}"
    )
    values = np.random.default_rng(0).standard_normal((600, 2000), "f4")
    counts = {}

    def fetch(name: str, select: Callable[[Any], Any]) -> None:
        requests.value = 0
        np.testing.assert_allclose(
            select(LIBRARIES[name].from_zarr(url)).compute(), select(values), atol=1e-5
        )
        counts[name] = requests.value

    with tempfile.TemporaryDirectory() as directory, web_server(directory) as (url, requests):
        zarr.create_array(directory, data=values, chunks=(1, 2000))
        for workload, select in SELECTIONS.items():
            seconds = in_turns(
                {name: functools.partial(fetch, name, select) for name in LIBRARIES}, min(rounds, 3)
            )
            theirs, ours = (median(seconds[name]) for name in LIBRARIES)
            figures = (
                f"{counts['Dask']:16}{theirs:7.2f}{counts['Coterie']:19}{ours:7.2f}{theirs / ours:15.2f}"
            )
            print(f"{workload:26}{figures}", flush=True)
            record(f"{workload}, remote", "Dask", "s", theirs=seconds["Dask"], ours=seconds["Coterie"])


def main() -> None:
    parts = {"local": compare_local, "gil": compare_gil, "remote": compare_remote}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", default=list(parts), choices=list(parts))
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    for name in options.only:
        parts[name](options.rounds)


if __name__ == "__main__":
    main()
