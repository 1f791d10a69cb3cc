"""Shared data and helpers of the tests with xarray."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import xarray as xr
from xarray.namedarray.parallelcompat import list_chunkmanagers

from coterie.array._chunk_manager import ChunkManager

# An installed package has an entry point for it.
list_chunkmanagers().setdefault("coterie", ChunkManager())


def weather() -> xr.Dataset:
    rng = np.random.default_rng(3)
    warm = rng.normal(10, 5, (60, 6, 8)).round(2)
    warm[rng.random(warm.shape) < 0.05] = np.nan
    time = pd.date_range("2000-01-15", periods=60, freq="12D")
    grid = {"lat": np.arange(6) * 10.0, "lon": np.arange(8) * 5.0}
    rain = (("time", "lat", "lon"), rng.integers(0, 9, warm.shape))
    return xr.Dataset(
        {"warm": (("time", "lat", "lon"), warm), "rain": rain, "height": (("lat", "lon"), warm[0] * 9)},
        {"time": time, **grid},
    )


def chunked(kind: str) -> xr.Dataset:
    return weather().chunk({"time": 25, "lat": 4}, chunked_array_type=kind)


def holds(actual: Any) -> list[Any]:
    """Return the holder of the elements of each variable that is not a coordinate."""
    return (
        [one.data for one in actual.data_vars.values()] if isinstance(actual, xr.Dataset) else [actual.data]
    )


def computed_too_early(*_: Any) -> None:
    raise AssertionError("something was computed while the expression was built")
