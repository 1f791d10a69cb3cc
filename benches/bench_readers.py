"""Compares an imaging and a genomics program on the readers of their fields, with dask.array and with Coterie.

    python benches/bench_readers.py [--rounds 3] [NAME ...]

Each program is the same for both libraries, except for the import. Its reader returns a Dask array, as those of
dask-image and sgkit do. `imaging` reads 96 compressed TIFF frames of 1024 × 1024 with tifffile, corrects their
illumination, and measures their edges and bright spots. `genomics` reads a PLINK file of 40,000 variants and 2,000
samples with bed-reader, and computes allele frequencies, call rates, heterozygosity and an association with a trait.
Each measurement runs in a process of its own, and builds the expression, too. The figures are medians.

Targets: at least 1.5 times as fast, in at most 1.5 times the memory. Needs what `bench_xarray.py` needs, tifffile and
bed-reader.
"""

from __future__ import annotations

import argparse
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any

import bed_reader
import dask.array
import numpy as np
import tifffile
from bench_xarray import Measurement, in_a_process, measured, median_of
from figures import record

FRAMES = 96
SIDE = 1024
VARIANTS = 40_000
SAMPLES = 2000
VARIANTS_PER_CHUNK = 2000


def write_data(directory: Path) -> None:
    rng = np.random.default_rng(0)
    light = 400 + 200 * np.outer(*[np.hanning(SIDE)] * 2)
    for number in range(FRAMES):
        frame = light * (1 + 3 * (rng.random(light.shape) < 0.001)) + rng.normal(0, 8, light.shape)
        path = directory / f"{number:03}.tif"
        tifffile.imwrite(path, frame.astype("u2"), compression="zlib", compressionargs={"level": 1})
    frequencies = rng.uniform(0.02, 0.5, VARIANTS).astype("f4")
    calls = sum((rng.random((SAMPLES, VARIANTS), "f4") < frequencies).astype("i1") for _ in range(2))
    calls[rng.random(calls.shape, "f4") < 0.01] = -127
    bed_reader.to_bed(directory / "study.bed", calls)


def read_frames(directory: Path) -> Any:
    read = dask.delayed(tifffile.imread)
    paths = sorted(directory.glob("*.tif"))
    return dask.array.stack(
        [dask.array.from_delayed(read(path, maxworkers=1), (SIDE, SIDE), "u2") for path in paths]
    )


def read_genotypes(directory: Path) -> Any:
    bed = bed_reader.open_bed(directory / "study.bed", iid_count=SAMPLES, sid_count=VARIANTS, num_threads=1)

    def read(block_info: Any) -> Any:
        variants = slice(*block_info[None]["array-location"][0])
        return bed.read(np.s_[:, variants], dtype="int8").T

    chunks = (VARIANTS_PER_CHUNK,) * (VARIANTS // VARIANTS_PER_CHUNK), (SAMPLES,)
    return dask.array.map_blocks(read, chunks=chunks, meta=np.empty((0, 0), "i1"))


def laplacian(frame: Any) -> Any:
    return (
        np.roll(frame, 1, 1)
        + np.roll(frame, -1, 1)
        + np.roll(frame, 1, 2)
        + np.roll(frame, -1, 2)
        - 4 * frame
    )


def imaging(da: Any, directory: Path) -> Any:
    frames = da.asarray(read_frames(directory)).astype("f4")
    flat = frames[:8].mean(axis=0)
    corrected = (frames - 100) / (flat - 100)
    edges = da.map_overlap(laplacian, corrected, depth=(0, 1, 1), boundary="reflect", dtype="f4")
    spots = (corrected > 2).sum(axis=(1, 2))
    return da.compute(edges.var(axis=(1, 2)), spots, corrected.mean(axis=(1, 2)), corrected.max(axis=0))


def genomics(da: Any, directory: Path) -> Any:
    calls = da.asarray(read_genotypes(directory))
    trait = np.random.default_rng(1).standard_normal(SAMPLES, "f4")
    is_called = calls >= 0
    called = is_called.sum(axis=1)
    frequency = (da.where(is_called, calls, 0).sum(axis=1) / (2 * called)).astype("f4")
    spread = da.sqrt(2 * frequency * (1 - frequency))
    scaled = da.where(is_called, (calls - 2 * frequency[:, None]) / spread[:, None], 0)
    association = (scaled * trait).sum(axis=1) / da.sqrt((scaled**2).sum(axis=1))
    return da.compute(frequency, called / SAMPLES, (calls == 1).mean(axis=0), association)


PROGRAMS = {"imaging": imaging, "genomics": genomics}


def run(module: str, name: str, directory: Path) -> Measurement:
    da = import_module(module)
    da.sum(dask.array.ones(4, chunks=2)).compute()  # the libraries import more at their first use
    return measured(lambda: PROGRAMS[name](da, directory))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help=f"by default all: {', '.join(PROGRAMS)}")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print(f"{'':12}{'Dask: s':>9}{'MB':>6}{'Coterie: s':>12}{'MB':>6}  times as fast")
    with tempfile.TemporaryDirectory() as directory:
        in_a_process(write_data, Path(directory))
        for name in options.names or PROGRAMS:
            modules = ("dask.array", "coterie.array") * options.rounds
            runs = [in_a_process(run, module, name, Path(directory)) for module in modules]
            theirs = median_of(runs[::2])
            ours = median_of(runs[1::2])
            for actual, wanted in zip(ours.sample, theirs.sample, strict=True):
                np.testing.assert_allclose(actual, wanted, rtol=1e-3, atol=1e-3, err_msg=name)
            times = [one.seconds for one in runs]
            record(name, "dask.array", "s", theirs=times[::2], ours=times[1::2])
            figures = f"{theirs.seconds:9.2f}{theirs.memory:6.0f}{ours.seconds:12.2f}{ours.memory:6.0f}"
            print(f"{name:12}{figures}  {theirs.seconds / ours.seconds:.2f}", flush=True)


if __name__ == "__main__":
    main()
