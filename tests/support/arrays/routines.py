"""A call of every public function of `coterie.array`, for the tests that must cover them all."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import xarray as xr

import coterie.array as da
from coterie.array import fft, linalg, ma, overlap, reductions, stats
from coterie.array._core.base import arrays_in
from coterie.array._routines import ufuncs
from coterie.array.lib import stride_tricks

# Each line has names, and the arguments for each of them or an expression with `f`. The arrays are read from a source:
# `x` and `y` are tall matrices, `v` a vector, `s` a square matrix, `w` a wide matrix and `t` a series of maps for xarray. `i` and
# `k` are `x` and `v` as small integers.
STREAMING = """
acos acosh asin asinh atan atanh angle around conj fix i0 imag iscomplex isneginf isnull isposinf isreal: x
nan_to_num notnull real round sinc array asanyarray asarray atleast_1d atleast_2d atleast_3d squeeze ravel: x
empty_like ones_like zeros_like transpose matrix_transpose flip fliplr flipud rot90 tril triu diff ediff1d: x
all any argmax argmin average count_nonzero max mean min prod ptp std sum var: x
all any argmax argmin average count_nonzero max mean min prod ptp std sum var: x, 0
nanargmax nanargmin nanmax nanmean nanmin nanprod nanstd nansum nanvar: x, 0
cumsum cumprod nancumsum nancumprod: x, 0
cumsum: x
cumulative_sum cumulative_prod gradient: x, axis=0
push: x, None, 0
push: x, 3, 0
atan2 pow allclose isclose append broadcast_arrays vdot vecdot: x, x
bitwise_invert: i
bitwise_left_shift bitwise_right_shift: i, i
astype: x, int
full_like expand_dims: x, 1
clip moveaxis swapaxes: x, 0, 1
rollaxis: x, 1
permute_dims: x, (1, 0)
concat concatenate stack hstack vstack dstack block: [x, y]
unstack: x[:, :3], axis=1
split: x, 2
reshape: x, (-1, 8, 4)
reshape_blockwise: x, -1
rechunk: x, (1000, 8)
broadcast_to: x, (2, *x.shape)
tile: x, (1, 2)
repeat delete: x, 2, 0
insert: x, 2, 0, 0
roll: x, 1, 1
take: x, np.arange(0, len(x), 3)
shuffle: x, [[3, 1], [0, 2]], 1
compress: [True, False, True], x, 1
extract: x > 0.5, x
where: x > 0.5, x, 0
select: [x > 0.5], [x]
choose: i % 2, [x, -x]
piecewise: x, [x > 0.5], [1, 0]
pad: x, 2, "reflect"
diag diagonal trace linalg.diagonal linalg.trace: s
meshgrid outer linalg.outer: v, [1, 2]
coarsen: np.sum, x, {0: 2}
digitize isin: i, [1, 2]
searchsorted: np.arange(9.0), x
ravel_multi_index: (k, k), (10, 10)
unravel_index: k, (5, 2)
histogram: x, 10, (0, 1)
histogram2d: v, v, 3, [(0, 1), (0, 1)]
histogramdd: (v,), 3, [(0, 1)]
bincount: k, minlength=10
topk argtopk: v, 5
dot matmul linalg.matmul: x, np.ones((32, 2))
dot matmul: x.T, x
tensordot linalg.tensordot: np.ones(len(w)), w, 1
einsum: "ij,ij->j", x, x
linalg.vecdot: x, x
linalg.cross: x[:, :3], x[:, 3:6]
linalg.norm linalg.matrix_norm linalg.vector_norm linalg.matrix_transpose linalg.svdvals linalg.matrix_rank: x
linalg.qr: f(x).R
linalg.lstsq: f(np.ones((len(w), 1)), w)[0]
sort argsort median nanmedian fft.fft fft.rfft: x, axis=1
map_blocks: np.sort, x
map_overlap overlap.map_overlap: np.sort, x, depth=1, boundary="none"
overlap.overlap overlap.trim_overlap: x, {0: 1, 1: 0}, "none"
overlap.trim_internal: x, {0: 1, 1: 0}, "none"
blockwise atop: np.sort, "ij", x, "ij", dtype="f4"
apply_gufunc: np.sort, "(i)->(i)", x, output_dtypes="f4"
apply_along_axis: np.sort, 1, w, dtype="f4", shape=w.shape[1:]
apply_over_axes: da.sum, x, 0
reduction reductions.reduction: x, np.sum, np.sum, dtype="f4"
stride_tricks.sliding_window_view: f(x, 5, 0).mean(axis=-1)
groupby_reduce: f(x.T, np.arange(len(x)) % 12)[0]
groupby_reduce: f(x.T, np.arange(len(x)) // 24)[0]
store: x, Sink(x.shape), compute=False
ma.average ma.count ma.empty_like ma.filled ma.fix_invalid ma.getdata ma.getmaskarray ma.masked_array: x
ma.masked_invalid ma.ones_like ma.zeros_like: x
ma.masked_equal ma.masked_greater ma.masked_greater_equal ma.masked_less ma.masked_less_equal: x, 0.5
ma.masked_not_equal ma.masked_values: x, 0.5
ma.masked_inside ma.masked_outside: x, 0.2, 0.5
ma.masked_where: x > 0.5, x
ma.where: x > 0.5, x, 0
fft.fftshift fft.ifftshift: x, 0
unique unique_values unique_inverse: k
union1d: k, i
xarray.ffill: t.ffill("time")
xarray.ffill: t.ffill("time", limit=2)
xarray.ffill: t.ffill("time", limit=20)
xarray.interpolate_na: t[:, :1].interpolate_na("x")
xarray.polyfit: t.polyfit("time", 1, skipna=False).polyfit_coefficients
xarray.groupby_bins: t.groupby_bins("y", 3).mean()
xarray.groupby_bins: t.groupby_bins("time", 3).mean()
xarray.resample: t.resample(time="90D").max()
"""
WAITING = """
median nanmedian: x
percentile nanpercentile quantile nanquantile: x, [0.1, 0.9]
median nanmedian: x, 0
percentile nanpercentile quantile nanquantile: x, 0.5, 0
sort argsort: x, axis=0
fft.fft fft.ifft fft.rfft fft.irfft fft.hfft fft.ihfft: x, 64, 0
fft.fft2 fft.ifft2 fft.rfft2 fft.irfft2 fft.fftn fft.ifftn fft.rfftn fft.irfftn: w
topk argtopk: x, 2, 0
take_along_axis: x, i, 0
stats.ttest_1samp: x, 0
stats.ttest_ind stats.ttest_rel stats.f_oneway: x, x * x
reductions.cumreduction: np.cumsum, np.add, 0, x, 0
apply_along_axis: np.sort, 0, x.rechunk((-1, 1))
moment stats.moment: x, 3
stats.skew stats.kurtosis stats.skewtest stats.kurtosistest stats.normaltest stats.chisquare stats.power_divergence: x
cov corrcoef: x.T
groupby_reduce: f(x.T, np.arange(len(x)) % 12, "var")[0]
linalg.qr linalg.tsqr linalg.sfqr linalg.svd linalg.pinv: x
linalg.svd_compressed: x, 2
linalg.lstsq: x, x[:, 0]
xarray.bfill: t.bfill("time")
xarray.interpolate_na: xr.DataArray(x).chunk(dim_0=-1, dim_1=1).interpolate_na("dim_0")
xarray.polyfit: t.polyfit("time", 1).polyfit_coefficients
"""
WHOLE = """
sort argsort fft.fft: v
quantile: v, np.linspace(0, 1, 101)
take: v, k
pad: x, 1, "linear_ramp"
unique_all unique_counts: k
unique: k, return_counts=True
argwhere nonzero flatnonzero ma.nonzero: x
linalg.cholesky linalg.det linalg.eigh linalg.eigvalsh linalg.inv linalg.lu linalg.slogdet linalg.qr linalg.svd: s
linalg.solve linalg.solve_triangular matmul: s, s
linalg.matrix_power: s, 2
"""
# These read no array, or are the means by which the others read, compute and write.
OTHERS = """
arange array_expr_enabled as_gufunc assert_eq can_cast compute empty eye from_array from_dask from_delayed from_dlpack
from_npy_stack from_zarr fromfunction frompyfunc full indices isdtype linspace ndim ones persist result_type shape to_hdf5
to_npy_stack to_zarr tri tril_indices tril_indices_from triu_indices triu_indices_from unify_chunks zeros fft.fft_wrap
fft.fftfreq fft.rfftfreq ma.set_fill_value
"""
MODULES = {
    one.__name__.rpartition(".")[2]: one
    for one in (fft, linalg, ma, overlap, reductions, stats, stride_tricks)
}


def cases(table: str) -> list[tuple[str, str]]:
    lines = (line.split(": ", 1) for line in table.strip().splitlines())
    return [(name, arguments) for names, arguments in lines for name in names.split()]


UFUNCS = {name: one for name in ufuncs.__all__ if isinstance(one := getattr(np, name, None), np.ufunc)}


class Sink(NamedTuple):
    shape: tuple[int, ...]

    def __setitem__(self, part: Any, block: Any) -> None:
        pass


def shapes_for(size: int, row: int = 8192) -> dict[str, tuple[int, ...]]:
    """Return the shape of each source. A row of the wide matrix and a map have `row` elements."""
    shapes = {"x": (size // 32, 32), "y": (size // 32, 32), "v": (size,), "s": (math.isqrt(size),) * 2}
    side = math.isqrt(row // 2)
    return shapes | {"w": (size // row, row), "t": (size // row, side, 2 * side)}


def apply(name: str, arguments: str, sources: dict[str, da.Array]) -> list[da.Array]:
    """Return the lazy results of a case."""
    names: dict[str, Any] = {**sources, "np": np, "da": da, "Sink": Sink}
    names |= {"i": (names["x"] * 10).astype("i4"), "k": (names["v"] * 10).astype("i4")}
    module, _, function = name.rpartition(".")
    if module == "xarray":
        days, height, width = names["t"].shape
        coordinates = {"time": pd.date_range("2001", periods=days), "y": range(height), "x": range(width)}
        names |= {"xr": xr, "t": xr.DataArray(names["t"], coordinates, tuple(coordinates))}
        results = eval(arguments, names).data
    elif name == "ufuncs":
        kinds = {
            key: "x" if "f" * one.nin + "->" in " ".join(one.types) else "i" for key, one in UFUNCS.items()
        }
        results = [getattr(da, key)(*[names[kind]] * UFUNCS[key].nin) for key, kind in kinds.items()]
    else:
        names["f"] = getattr(MODULES.get(module, da), function)
        results = eval(arguments if arguments.startswith("f(") else f"f({arguments})", names)
    return arrays_in([results])
