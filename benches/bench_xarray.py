"""Compares common xarray workflows on compressed files, with Dask's chunks and Coterie's. Both use flox.

    python benches/bench_xarray.py [--sources zarr netcdf s3] [--years 4] [--rounds 3] [--memory-limit "1 GB"] [NAME ...]

The data are two daily variables on a grid of 120 × 240, 42 MB each for a year: one Zarr store (Zstandard, 30
days in a chunk), and a packed netCDF file for each month (zlib). `s3` serves that store from moto on
loopback, with 30 ms of delay for each request. Each measurement runs in a process of its own, and builds the
expression, too. The contestants take turns, and the figures are medians: seconds, the increase in peak memory
in megabytes, and the megabytes read. The row `reading` only fetches and decodes one variable on all CPUs,
without either library: no workflow on the whole variable can be faster. It is repeated with zarrs and
tensorstore, if they are installed.

Targets: no workflow is slower than with Dask, the geometric mean is at least 2.2, and we read at most 1.1 times its bytes and
take at most 1.5 times its memory. Needs Linux, xarray, dask, flox, zarr, netCDF4 and SciPy; `s3` needs s3fs and moto.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import multiprocessing
import os
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import dask.array  # noqa: F401 - imports are not measured
import flox.xarray  # noqa: F401 - imports are not measured
import numpy as np
import pandas as pd
import scipy.interpolate
import scipy.signal
import xarray as xr
import zarr
from figures import record

import coterie.array  # noqa: F401 - imports are not measured
from coterie._base.ports import free_ports

# xarray's `to_netcdf` imports it. Dask's first computation does so, too, which would spare only Dask that time.
if find_spec("distributed"):
    import_module("distributed")

warnings.simplefilter("ignore")
S3_DELAY = 0.03


def anomaly(x: Any) -> Any:
    return x.groupby("time.month") - x.groupby("time.month").mean()


def detrended(x: Any) -> Any:
    along_time = {"input_core_dims": [["time"]], "output_core_dims": [["time"]]}
    series = x.chunk(time=-1, lat=20)
    return xr.apply_ufunc(
        scipy.signal.detrend, series, **along_time, dask="parallelized", output_dtypes=["f4"]
    )


WORKFLOWS: dict[str, Callable[[Any], Any]] = {
    "mean of both": lambda d: d.mean("time"),
    "standard deviation": lambda d: d.t.std("time"),
    "one point": lambda d: d.t.sel(lat=10, lon=20, method="nearest"),
    "weighted mean": lambda d: d.t.weighted(np.cos(np.deg2rad(d.lat))).mean(("lat", "lon")),
    "climatology": lambda d: d.t.groupby("time.month").mean(),
    "anomaly": lambda d: anomaly(d.t).std("time"),
    "monthly means": lambda d: d.t.resample(time="MS").mean(),
    "rolling mean": lambda d: d.t[:240].rolling(time=7, center=True).mean().max("time"),
    "interp": lambda d: d.t[:360].interp(lat=np.arange(-80, 80, 4.0), lon=np.arange(1, 350, 4.0)),
    "coarsen": lambda d: d.t.coarsen(lat=4, lon=4).mean(),
    "quantile": lambda d: d.t.chunk(time=-1, lat=20).quantile(0.9, "time"),
    "detrend": lambda d: detrended(d.u).std("time"),
    "correlation": lambda d: xr.corr(d.t, d.u, "time"),
    "derivative": lambda d: d.t.differentiate("lon").std("time"),
    "running sum": lambda d: d.t.cumsum("time").max("time"),
    "3-day means": lambda d: d.t.resample(time="3D").mean().max("time"),
    "40 variables": lambda d: xr.Dataset({f"v{n}": d.t[:120] + n for n in range(40)}).mean("time"),
    "to netCDF": lambda d: d[["t"]] - 273.15,
    "monthly to netCDF": lambda d: d[["t"]].resample(time="MS").mean(),
    "anomaly to Zarr": lambda d: anomaly(d.t).chunk(time=30).to_dataset(name="anomaly"),
    "rechunk to Zarr": lambda d: d[["t"]].chunk(time=-1, lat=20, lon=40),
}


class Measurement(NamedTuple):
    seconds: float
    memory: float
    read: float
    sample: Any


def write_data(directory: Path, years: int) -> None:
    rng = np.random.default_rng(0)
    days = pd.date_range("2001", f"{2000 + years}-12-31")
    coordinates = {"time": days, "lat": np.linspace(-89, 89, 120), "lon": np.arange(0, 360, 1.5)}
    climate = (
        10 * np.sin(days.dayofyear.values / 58)[:, None, None]
        + 20 * np.cos(np.deg2rad(coordinates["lat"]))[:, None]
    )
    t, u = (
        (rng.standard_normal((len(days), 120, 240), "f4") + (climate + base).astype("f4")).round(2)
        for base in (270, 0)
    )
    t[:, 30:40, 50:90] = np.nan
    data = xr.Dataset({"t": (tuple(coordinates), t), "u": (tuple(coordinates), u)}, coordinates)
    data.to_zarr(directory / "zarr", encoding={name: {"chunks": (30, 120, 240)} for name in data})
    packed = {
        "zlib": True,
        "complevel": 1,
        "dtype": "i2",
        "scale_factor": 0.01,
        "_FillValue": -32767,
        "chunksizes": (1, 120, 240),
    }
    for month, part in data.resample(time="MS"):
        part.to_netcdf(
            directory / f"{str(month)[:7]}.nc", encoding={"t": packed | {"add_offset": 270.0}, "u": packed}
        )


def opened(source: str, directory: Path, **chunks: Any) -> Any:
    if source == "netcdf":
        return xr.open_mfdataset(f"{directory}/*.nc", **chunks | {"chunks": {"time": -1}})
    return xr.open_dataset(
        directory / "zarr" if source == "zarr" else "s3://weather/zarr", engine="zarr", **chunks
    )


def counter(file: str, name: str) -> int:
    return next(
        int(line.split()[1])
        for line in Path("/proc/self", file).read_text().splitlines()
        if line.startswith(name)
    )


def measured(work: Callable[[], Any]) -> Measurement:
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    memory = counter("status", "VmRSS")
    read = counter("io", "rchar")
    start = time.perf_counter()
    result = work()
    seconds = time.perf_counter() - start
    memory = counter("status", "VmHWM") - memory
    read = counter("io", "rchar") - read
    return Measurement(seconds, memory / 1e3, read / 1e6, result)


def run_workflow(manager: str, name: str, source: str, directory: Path, limit: str | None) -> Measurement:
    xr.set_options(chunk_manager=manager, use_flox=True, use_bottleneck=False, use_numbagg=False)
    data = opened(source, directory, chunks={}, chunked_array_type=manager)
    (data.t[:2] + 1).mean("time").compute()  # the libraries import more at their first use
    settings = {"memory_limit": limit} if limit and manager == "coterie" else {}
    with tempfile.TemporaryDirectory() as output:
        if name.endswith("to Zarr"):
            write = {"store": output, "chunkmanager_store_kwargs": settings}
            measurement = measured(lambda: WORKFLOWS[name](data).drop_encoding().to_zarr(**write))
            result = xr.open_dataset(output, engine="zarr").isel(time=slice(40))
        elif name.endswith("to netCDF"):
            measurement = measured(
                lambda: WORKFLOWS[name](data).drop_encoding().to_netcdf(f"{output}/out.nc")
            )
            result = xr.open_dataset(f"{output}/out.nc").isel(time=slice(40))
        else:
            measurement = measured(lambda: WORKFLOWS[name](data).compute(**settings))
            result = measurement.sample
        values = (result.to_dataarray() if isinstance(result, xr.Dataset) else result).values.ravel()
    return measurement._replace(sample=values[:: max(values.size // 5000, 1)].copy())


def run_reading(source: str, directory: Path, reader: str) -> Measurement:
    if reader == "zarrs":
        zarr.config.set({"codec_pipeline.path": "zarrs.ZarrsCodecPipeline"})
    if source == "netcdf":
        parts = [xr.open_dataset(path, cache=False).t.variable for path in directory.glob("*.nc")]
    elif reader == "tensorstore":
        t = import_module(reader).open({"driver": "zarr3", "kvstore": f"file://{directory}/zarr/t/"}).result()
        parts = [t[start : min(start + 30, t.shape[0])] for start in range(0, t.shape[0], 30)]
    else:
        t = opened(source, directory, cache=False).t.variable
        parts = [t[start : start + 30] for start in range(0, len(t), 30)]
    with ThreadPoolExecutor(16 if source == "s3" else len(os.sched_getaffinity(0))) as threads:
        return measured(lambda: sum(threads.map(lambda part: np.asarray(part).size, parts)))


def in_a_process(function: Callable[..., Any], *arguments: Any) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(function, *arguments).result()


def serve_s3(port: int) -> None:
    from moto.server import DomainDispatcherApplication, create_backend_app  # noqa: PLC0415
    from werkzeug.serving import run_simple  # noqa: PLC0415

    moto = DomainDispatcherApplication(create_backend_app)
    logging.getLogger("werkzeug").disabled = True
    run_simple("127.0.0.1", port, lambda *request: time.sleep(S3_DELAY) or moto(*request), threaded=True)


def upload(directory: Path) -> None:
    import s3fs  # noqa: PLC0415

    s3 = s3fs.S3FileSystem(config_kwargs={"retries": {"max_attempts": 10}})  # until the server listens
    s3.mkdir("weather")
    s3.put(str(directory / "zarr"), "weather/zarr", recursive=True)


@contextlib.contextmanager
def s3_server(directory: Path) -> Iterator[None]:
    [port] = free_ports(1)
    settings = {"ACCESS_KEY_ID": "dummy", "SECRET_ACCESS_KEY": "dummy", "EC2_METADATA_DISABLED": "true"}
    os.environ.update({f"AWS_{name}": value for name, value in settings.items()})
    os.environ.update(AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}", no_proxy="127.0.0.1")
    server = multiprocessing.get_context("fork").Process(target=serve_s3, args=(port,))
    server.start()
    try:
        in_a_process(upload, directory)
        yield
    finally:
        server.terminate()


def median_of(runs: list[Measurement]) -> Measurement:
    return Measurement(*(statistics.median(run[field] for run in runs) for field in range(3)), runs[0].sample)


def compare(source: str, directory: Path, options: argparse.Namespace) -> None:
    print(
        f"\n{source:20}{'Dask: s':>9}{'MB':>6}{'read':>6}{'Coterie: s':>12}{'MB':>6}{'read':>6}  times as fast"
    )
    ratios = []
    for name in (name for name in WORKFLOWS if any(word in name for word in options.names or [""])):
        settings = (name, source, directory, options.memory_limit)
        runs = [
            in_a_process(run_workflow, manager, *settings) for manager in ("dask", "coterie") * options.rounds
        ]
        theirs = median_of(runs[::2])
        ours = median_of(runs[1::2])
        np.testing.assert_allclose(ours.sample, theirs.sample, rtol=1e-3, atol=1e-3, err_msg=name)
        ratios.append(theirs.seconds / ours.seconds)
        times = [run.seconds for run in runs]
        record(name, "Dask with flox", "s", theirs=times[::2], ours=times[1::2])
        figures = f"{theirs.seconds:9.2f}{theirs.memory:6.0f}{theirs.read:6.0f}{ours.seconds:12.2f}{ours.memory:6.0f}{ours.read:6.0f}"
        print(f"{name:20}{figures}  {ratios[-1]:.2f}", flush=True)
    readers = ["", *filter(find_spec, ("zarrs", "tensorstore") if source == "zarr" else ())]
    runs = [in_a_process(run_reading, source, directory, reader) for reader in readers * options.rounds]
    for at, reader in enumerate(readers):
        limit = median_of(runs[at :: len(readers)])
        print(f"{f'reading {reader}':20}{limit.seconds:33.2f}{limit.memory:6.0f}{limit.read:6.0f}")
    print(f"geometric mean {statistics.geometric_mean(ratios):.2f}, worst {min(ratios):.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help="parts of the names of workflows")
    parser.add_argument("--sources", nargs="+", default=["zarr", "netcdf"], choices=["zarr", "netcdf", "s3"])
    parser.add_argument("--years", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--memory-limit", help="for Coterie; Dask's threads have none")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        in_a_process(write_data, directory := Path(name), options.years)
        for source in options.sources:
            with s3_server(directory) if source == "s3" else contextlib.nullcontext():
                compare(source, directory, options)


if __name__ == "__main__":
    main()
