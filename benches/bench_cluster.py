"""Compares arrays and bags with dask.array and dask.bag, on the same Dask cluster of two worker processes.

    python benches/bench_cluster.py [--scale 1] [--rounds 3] [--only NAME ...] [--ray] [--plan]

The contestants take turns, and times are medians. Traffic is the bytes that the client sends and receives,
not counting the result.
Targets: no workload is slower than Dask's, the arrays' geometric mean is at least 1.8, and the traffic at most 1 % of the data.
`--ray` runs ours alone on Ray. `--plan` plans work on 10 TB for 100 workers without running it.
"""

from __future__ import annotations

import argparse
import itertools
import os
import resource
import statistics
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cluster_bags
import dask.array
import distributed
import numpy as np
import zarr
from figures import record

import coterie
import coterie.array

sys.path += [str(Path(__file__).parents[1] / name) for name in ("tests", "tests/servers")]
from cluster_servers import DaskServer, RayServer, traffic

Workloads = dict[str, tuple[Callable[[str], Any], Callable[[], Any], int]]


def _three_sums(x: Any) -> Any:
    kept = x.persist()
    return [kept.sum(axis=axis).max().compute() for axis in (None, 0, 1)]


def array_workloads(directory: Path, scale: int) -> Workloads:
    """Return workloads on `scale` times 256 MB, in compressed chunks of 8 MB."""
    rows = 16_000 * scale
    random = coterie.array.random.default_rng(0).random
    wide, tall, out = (str(directory / name) for name in ("wide.zarr", "tall.zarr", "out.zarr"))
    coterie.array.to_zarr(random((rows, 2000), chunks=(500, 2000)).round(3), wide)
    coterie.array.to_zarr(random((rows * 40, 50), chunks=(20_000, 50)).round(3), tall)

    def written(da: Any, x: Any) -> float:
        da.to_zarr(
            x, zarr.create_array(out, shape=x.shape, chunks=x.chunksize, dtype=x.dtype, overwrite=True)
        )
        return float(zarr.open_array(out)[0, 0])

    def smooth(block: Any) -> Any:
        return block + np.roll(block, 1, 0) + np.roll(block, -1, 0)

    programs: dict[str, Callable[[Any, Any, Any], Any]] = {
        "anomaly, rechunk, to_zarr": lambda da, x, _: written(da, (x - x.mean(axis=0)).rechunk((rows, 100))),
        "scale, to_zarr": lambda da, x, _: written(da, x * 2 + 1),
        "mean, std, max": lambda da, x, _: da.compute(x.mean(), x.std(), x.max()),
        "map_blocks, mean": lambda _, x, __: x.map_blocks(np.sort, dtype=float).mean(axis=0).compute(),
        "map_overlap, max": lambda _, x, __: (
            x.map_overlap(smooth, (1, 0), "reflect", dtype=float).max().compute()
        ),
        "cumsum, mean": lambda _, x, __: x.cumsum(axis=0).mean(axis=0).compute(),
        "x.T @ x": lambda _, __, x: (x.T @ x).compute(),
        "tall QR": lambda da, _, x: abs(da.linalg.qr(x)[1]).compute(),
        "tall SVD": lambda da, _, x: da.linalg.svd(x)[1].compute(),
        "histogram": lambda da, x, _: da.histogram(x, 100, (0, 1))[0].compute(),
        "percentiles": lambda da, x, _: da.percentile(x.ravel(), [10, 50, 90]).compute(),
        "median along an axis": lambda da, x, _: da.median(x, axis=0).compute(),
        "persist, three sums": lambda _, x, __: _three_sums(x),
    }

    def both(program: Callable[..., Any]) -> tuple[Callable[[str], Any], Callable[[], Any], int]:
        def ours(address: str) -> Any:
            with coterie.use_engine(address):
                return program(coterie.array, *map(coterie.array.from_zarr, (wide, tall)))

        return ours, lambda: program(dask.array, *map(dask.array.from_zarr, (wide, tall))), rows * 16_000

    return {name: both(program) for name, program in programs.items()}


def _timed(work: Callable[..., Any], *args: Any) -> tuple[float, int, Any]:
    before = traffic()
    began = time.perf_counter()
    result = work(*args)
    return time.perf_counter() - began, traffic() - before - getattr(result, "nbytes", 0), result


def compare(address: str, workloads: Workloads, rounds: int, *, with_dask: bool) -> None:
    """Print a row for each workload."""
    ratios = []
    print(f"{'workload':32}{'ours':>8}{'Dask':>8}{'ratio':>7}{'traffic':>10}{'of data':>9}")
    for name, (ours, theirs, size) in workloads.items():
        runs = [(_timed(ours, address), _timed(theirs) if with_dask else None) for _ in range(rounds + 1)][1:]
        own = statistics.median(one[0] for one, _ in runs)
        sent = runs[-1][0][1]
        other = statistics.median(one[0] for _, one in runs if one) if with_dask else np.nan
        if runs[-1][1] and isinstance(
            runs[-1][0][2], (np.ndarray, float)
        ):  # Dask's percentiles are approximate
            np.testing.assert_allclose(runs[-1][0][2], runs[-1][1][2], rtol=0.02, atol=1e-6)
        ratios.append(other / own)
        record(name, "Dask", "s", theirs=(one[0] for _, one in runs if one), ours=(one[0] for one, _ in runs))
        print(
            f"{name:32}{own:7.2f}s{other:7.2f}s{ratios[-1]:7.2f}{sent / 1e3:7.0f} kB{sent / size:9.2%}",
            flush=True,
        )
    print(f"geometric mean {np.exp(np.mean(np.log(ratios))):.2f}")


def learn(address: str, scale: int) -> None:
    """Print the CPU time of a fit on the workers, and of the same fit in this process."""
    from coterie.ml import LogisticRegression  # noqa: PLC0415 - it loads slowly

    rows = coterie.array.random.default_rng(0).normal(size=(1_000_000 * scale, 32), chunks=(50_000, 32))
    labels = (rows[:, :8] * np.logspace(0, 1, 8)).sum(axis=1) + rows[:, 8] * rows[:, 9] > 0
    client = distributed.default_client()
    seconds = []
    for engine in (None, address, None, address):
        samples, classes = coterie.array.persist(rows * np.logspace(-1, 1, 32), labels, engine=engine)
        before = sum(client.run(time.process_time).values()) if engine else time.process_time()
        model = LogisticRegression(engine=engine, max_iter=50).fit(samples, classes)
        seconds.append(
            (sum(client.run(time.process_time).values()) if engine else time.process_time()) - before
        )
    print(
        f"a fit of {model.n_iter_[0]} iterations: {seconds[3]:.2f} s of the workers' CPUs, {seconds[2]:.2f} s here"
    )


class _Planned(Exception):  # noqa: N818 - it is no error
    """Ends a computation when the client would send its graph."""


def plan(directory: Path) -> None:
    """Print the cost of planning work on a store of 10 TB in 100,000 chunks, which is never read.

    The time ends when the scheduler would have all tasks: Dask's client sends layers, which the scheduler expands.
    """
    store = zarr.create_array(directory, shape=(1_250_000, 1000, 1000), chunks=(1250, 100, 100), dtype=float)
    programs = {"mean": lambda x: x.mean(axis=0), "anomaly": lambda x: (x - x.mean(axis=0)).std()}

    def intercept(message: dict[str, Any]) -> None:
        if sent := message.get("expr_ser"):
            tasks = distributed.protocol.deserialize(sent.header, sent.frames).__dask_graph__()
            raise _Planned(len(tasks), sum(memoryview(frame).nbytes for frame in sent.frames))

    with DaskServer(0) as server, distributed.Client(server.address.replace("dask:", "tcp:")) as client:
        client.nthreads = lambda: {"workers": 100}
        client._send_to_scheduler = intercept  # noqa: SLF001
        for (name, program), da in itertools.product(programs.items(), (dask.array, coterie.array)):
            began = time.perf_counter()
            try:
                program(da.from_zarr(store)).compute(scheduler=client)
            except _Planned as planned:
                tasks, size = planned.args
                seconds = time.perf_counter() - began
                print(f"{name:8}{da.__name__:14}{tasks:9,} tasks{size / 1e6:6.1f} MB{seconds:6.1f} s")
        del client._send_to_scheduler  # noqa: SLF001


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", help="parts of names; or arrays, bags, fit")
    parser.add_argument("--ray", action="store_true")
    parser.add_argument("--plan", action="store_true")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    os.environ["OMP_NUM_THREADS"] = "1"  # as Dask's nanny sets it for its workers
    with tempfile.TemporaryDirectory() as directory:
        if args.plan:
            plan(Path(directory))
            return
        with RayServer() if args.ray else DaskServer() as server:
            client = None if args.ray else distributed.Client(server.address.replace("dask:", "tcp:"))
            for kind, make in ("arrays", array_workloads), ("bags", cluster_bags.workloads):
                if args.only and {*args.only} <= {"arrays", "bags", "fit"} - {kind}:
                    continue
                workloads = make(Path(directory), args.scale)
                chosen = {
                    name: one
                    for name, one in workloads.items()
                    if any(word in f"{kind} {name}" for word in args.only or [""])
                }
                if chosen:
                    compare(server.address, chosen, args.rounds, with_dask=client is not None)
            print(
                f"the client's peak memory: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3:.0f} MB"
            )
            if client is not None:
                if "fit" in (args.only or ["fit"]):
                    learn(server.address, args.scale)
                client.close()


if __name__ == "__main__":
    main()
