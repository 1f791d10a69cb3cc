"""Data from other libraries: what is lazy or stored becomes a chunked array, and the rest is left to scikit-learn."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from coterie._base.borrowed import dask as borrowed_dask, dask_dataframe
from coterie.array._core.validation import is_from
from coterie.array._runtime import foreign


def admitted(*data: Any, counts_rows: bool = True) -> list[Any]:
    """Return the data with chunked arrays in place of Dask's arrays and data frames, Zarr arrays and the like.

    With `counts_rows`, Dask first counts the rows of each chunk whose length is unknown, for all data together.
    Computing such an array would otherwise load all of it.
    """
    arrays = [_as_array(one) if is_frame(one) else one for one in data]
    if len(data) > 1 and any(map(foreign.is_dask_array, data)):
        _check_same_order([one for one in arrays if foreign.is_dask_array(one)])
    unknown = [at for at, one in enumerate(arrays) if has_unknown_rows(one)]
    if counts_rows and unknown:
        import dask

        shapes = dask.compute(*(_lengths(arrays[at]) for at in unknown))
        for at, lengths in zip(unknown, shapes, strict=True):
            chunks = (tuple(lengths.tolist()), *arrays[at].chunks[1:])
            arrays[at] = borrowed_dask.with_chunks(arrays[at], chunks)
    # scikit-learn would ignore a mask.
    arrays = [_with_nan(one) if np.ma.isMaskedArray(one) and one.mask.any() else one for one in arrays]
    # SciPy's sparse matrices and arrays all have `nnz`.
    return [
        one if isinstance(one, np.ndarray) or hasattr(type(one), "nnz") else foreign.admit(one)
        for one in arrays
    ]


def _with_nan(array: Any) -> Any:
    return (array if array.dtype.kind == "f" else array.astype(float)).filled(np.nan)


def has_unknown_rows(data: Any) -> bool:
    """Whether an object is a data frame of Dask, or a Dask array of unknown length."""
    return is_frame(data) or (foreign.is_dask_array(data) and math.isnan(data.size))


def is_frame(data: object) -> bool:
    """Whether an object is a data frame or a series of Dask."""
    return is_from(data, "dask.dataframe")


def _as_array(frame: Any) -> Any:
    """Convert a data frame or a series to a Dask array of numbers. Other labels become a series of pandas."""
    dtypes = {frame.dtype} if frame.ndim == 1 else set(frame.dtypes)
    if frame.ndim == 1 and frame.dtype.kind not in "biuf":
        return dask_dataframe.to_pandas(frame)
    if frame.ndim == 2 and (texts := _text_columns(frame)):
        raise ValueError(
            f"the columns {texts} hold strings: encode them as numbers, or pass labels as a series"
        )
    if len(dtypes) > 1 or not all(isinstance(dtype, np.dtype) and dtype.kind in "biuf" for dtype in dtypes):
        frame = frame.astype(float)  # missing values become nan
    return dask_dataframe.to_array(frame)


def _text_columns(frame: Any) -> list[Any]:
    """Return the names of the columns of strings, unless their first rows spell numbers."""
    strings = frame.select_dtypes("string")
    try:
        if len(strings.columns):
            strings.partitions[0].astype(float).compute()
    except (TypeError, ValueError):
        return list(strings.columns)
    return []


def _check_same_order(arrays: list[Any]) -> None:
    """Raise an error if Dask's arrays come from shuffles with different methods or partitions, which give different orders."""
    if len(set(filter(None, map(dask_dataframe.shuffles_of, arrays)))) > 1:
        raise ValueError(
            "these arrays were shuffled separately, so their rows may not match: pass the columns of the data frame "
            "without `values` or `to_dask_array`, or call `persist()` on the frame before you select them"
        )


def _lengths(array: Any) -> Any:
    """Return a Dask array with the number of rows in each chunk."""
    first = array.blocks[(slice(None), *[0] * (array.ndim - 1))]
    return first.map_blocks(_length, chunks=(1,), drop_axis=range(1, array.ndim), meta=np.empty(0, int))


def _length(block: Any) -> Any:
    return np.array([len(block)])
