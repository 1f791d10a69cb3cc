"""No function lets the numbers under a mask count as data, wherever the mask comes from.

Each call is made with two sets of hidden numbers. It must raise, or give the same result for both. If nothing is
masked, it must give the result for plain arrays.
"""

import functools
import re

import dask.array
import netCDF4
import numpy as np
import pytest
import zarr

import coterie.array as da
from coterie import ml
from coterie.array import image, stats

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

# In a call, each of these names in turn is masked: matrices, vectors, and integers.
MATRIX = np.cov(np.random.default_rng(0).random((4, 9))) + np.eye(4)
VECTOR = np.random.default_rng(1).random(24) + 1
INPUTS = {
    "M": MATRIX,
    "N": MATRIX + 1,
    "V": VECTOR,
    "W": VECTOR[::-1],
    "I": np.arange(24) % 3,
    "J": np.arange(24) % 2 + 1,
}

# The arguments, and the functions that take them.
ARGUMENTS = {
    "M": """
        all angle any argmax argmin argsort argwhere around array asanyarray asarray atleast_1d atleast_2d atleast_3d
        average compute conj corrcoef count_nonzero cov cumprod cumsum diag diagonal diff ediff1d fix flatnonzero flip
        fliplr flipud gradient histogram histogramdd i0 imag iscomplex isneginf isnull isposinf isreal
        matrix_transpose max mean median min nan_to_num nanargmax nanargmin nanmax nanmean nanmedian nanmin nanprod
        nanstd nansum nanvar ndim nonzero notnull ones_like persist prod ptp ravel real rot90 round shape sinc sort
        squeeze std sum trace transpose tril tril_indices_from triu triu_indices_from unique unique_all unique_counts
        unique_inverse unique_values unstack var where zeros_like empty_like
        fft.fft fft.fft2 fft.fftn fft.fftshift fft.hfft fft.ifft fft.ifft2 fft.ifftn fft.ifftshift fft.ihfft fft.irfft
        fft.irfft2 fft.irfftn fft.rfft fft.rfft2 fft.rfftn
        linalg.cholesky linalg.det linalg.diagonal linalg.eigh linalg.eigvalsh linalg.inv linalg.lu linalg.matrix_norm
        linalg.matrix_rank linalg.matrix_transpose linalg.norm linalg.pinv linalg.qr linalg.sfqr linalg.slogdet
        linalg.svd linalg.svdvals linalg.trace linalg.tsqr linalg.vector_norm
        ma.average ma.count ma.empty_like ma.fix_invalid ma.getmaskarray ma.masked_array ma.masked_invalid
        ma.nonzero ma.ones_like ma.zeros_like
        np.copy np.linalg.cholesky np.linalg.det np.linalg.eig np.linalg.inv np.linalg.norm np.linalg.svd np.fft.fft
        np.median np.sort np.unwrap np.add.reduce np.add.accumulate np.hypot.reduce
    """,
    "V": """
        cumulative_prod cumulative_sum stats.chisquare stats.kurtosis stats.kurtosistest stats.normaltest
        stats.power_divergence stats.skew stats.skewtest
    """,
    "M, N": """
        allclose append broadcast_arrays corrcoef cov dot isclose isin matmul tensordot union1d vdot vecdot
        linalg.lstsq linalg.matmul linalg.solve linalg.solve_triangular linalg.tensordot linalg.vecdot
    """,
    "V, W": """
        histogram2d meshgrid outer linalg.outer stats.chisquare stats.f_oneway stats.ttest_ind stats.ttest_rel
    """,
    "M, 1": """
        argtopk delete expand_dims full_like nancumprod nancumsum nanpercentile nanquantile pad percentile quantile
        roll rollaxis topk ma.masked_equal ma.masked_greater ma.masked_greater_equal ma.masked_less
        ma.masked_less_equal ma.masked_not_equal ma.masked_values stats.ttest_1samp
    """,
    "M, 2": "moment repeat split tile linalg.matrix_power stats.moment",
    "M, 0, 1": "clip moveaxis swapaxes ma.masked_inside ma.masked_outside insert",
    "M, (1, 0)": "permute_dims",
    "M, (2, 8)": "reshape",
    "da.asarray(M), (16,)": "reshape_blockwise",
    "da.asarray(M), 2": "rechunk",
    "M, (2, 4, 4)": "broadcast_to",
    "M, 'f4'": "astype",
    "M, 1, 'mean'": "pad",
    "M, 1, 0": "push",
    "M, [[0, 2], [1, 3]], 0": "shuffle",
    "M, 2, seed=0": "linalg.svd_compressed",
    "M[:, :3], N[:, :3]": "linalg.cross",
    "[M, N]": "array asarray block concat concatenate dstack hstack stack vstack",
    "M > 1, M, N": "where ma.where",
    "M > 1, N": "ma.masked_where",
    "[M > 1], [N]": "select",
    "M, [N > 2], [np.negative]": "piecewise",
    "np.arange(24) > 1, V": "compress extract",
    "V, I": "take take_along_axis repeat delete",
    "V, by=I, func='sum'": "groupby_reduce",
    "V, weights=W": "average histogram ma.average",
    "V, aweights=W": "cov",
    "I, weights=W": "bincount",
    "I, [V, W, V]": "choose",
    "I, (2, 30)": "unravel_index",
    "[I, J], (30, 30)": "ravel_multi_index",
    "V, [1.2, 1.5]": "digitize",
    "np.arange(9), V": "searchsorted",
    "V, 3": "lib.stride_tricks.sliding_window_view",
    "'ij,jk', M, N": "einsum",
    "np.sum, 0, M": "apply_along_axis",
    "da.sum, M, [0]": "apply_over_axes",
    "np.sum, da.asarray(M), {0: 2}": "coarsen",
    "M, np.sum, np.sum, dtype=float": "reduction",
    "np.negative, da.asarray(M)": "map_blocks",
    "np.negative, M, depth=1, boundary='reflect'": "map_overlap",
    "np.add, 'ij', M, 'ij', N, 'ij', dtype=float": "blockwise atop",
    "np.negative, '()->()', M, output_dtypes=float": "apply_gufunc",
    "M, 'ij'": "unify_chunks",
}  # fmt: skip
OTHER_CALLS = [
    "da.from_array([V, W])",
    "da.ma.filled(M, 0)",
    "da.insert(V, I, 0)",
    "np.add.outer(da.asarray(V), da.asarray(W))",
    "np.array_equal(da.asarray(V), VECTOR)",
    "np.column_stack([da.asarray(M), da.asarray(N)])",
    "np.convolve(da.asarray(V), da.asarray(W))",
    "np.add(da.asarray(M), 1, out=np.ma.zeros((4, 4)))",
    "da.asarray(V)[I]",
    "da.asarray(V).vindex[I]",
    "da.asarray(M).view('i8')",
    "da.sum(M, where=N > 2)",
    "da.nanmax(I)",
    "da.nanquantile(M, [0.2, 0.7], axis=0)",
    "da.sort(da.asarray(V)[da.arange(24) > 0])",
    "da.frompyfunc(abs, 1, 1)(da.asarray(V)).astype(float)",
    "da.fft.fft_wrap(np.fft.fft)(M)",
    "da.as_gufunc('()->()', output_dtypes=float)(np.negative)(M)",
    "da.gufunc(np.negative, signature='()->()', output_dtypes=float)(M)",
    "da.fromfunction(lambda _: V, shape=(24,))",
    "da.random.default_rng(0).normal(V)",
    "da.random.default_rng(0).choice(V, 99)",
    "da.random.default_rng(0).permutation(V)",
    "da.from_dask(da.asarray(M).to_dask_array())",
    "da.image.imread(__file__, lambda _: da.asarray(M).compute())",
    "np.add(da.asarray(M), 1, out=np.zeros((4, 4)))",
    "np.add(da.asarray(M), 1, where=N > 2, out=da.zeros((4, 4)))",
    "np.put(x := da.asarray(V).copy(), 0, 1) or x",
    "da.store(da.asarray(M), x := np.zeros((4, 4))) or x",
    "da.to_zarr(da.asarray(M), x := zarr.zeros((4, 4))) or x[:]",
    "da.to_npy_stack(path, da.asarray(M)) or da.from_npy_stack(path).compute()",
    "da.to_hdf5(f'{path}/x.h5', '/x', da.asarray(M)) or read_hdf5(f'{path}/x.h5')",
    "ml.StandardScaler().fit_transform(M)",
    "ml.PCA(2).fit(M).components_",
    "ml.KMeans(2, random_state=0).fit(M).inertia_",
    "ml.LinearRegression().fit(V[:, None], W).coef_",
    "ml.LinearRegression().fit(VECTOR[:, None], VECTOR**2, sample_weight=W).coef_",
    "ml.LogisticRegression().fit(V[:, None], J).coef_",
    "ml.accuracy_score(I, J)",
    "ml.train_test_split(V, W, random_state=0)",
]
# These take no array, or their purpose is to remove or change a mask.
UNTESTED = """
    Array PerformanceWarning Ufunc arange array_expr_enabled assert_eq empty eye from_delayed from_dlpack from_zarr full
    indices isdtype linspace ones tri tril_indices triu_indices zeros fft.fftfreq fft.rfftfreq ma.getdata
    ma.set_fill_value stats.TestResult
"""
UFUNCS = {name: ufunc for name in da.__all__ if isinstance(ufunc := getattr(da, name), da.Ufunc)}
CALLS = [
    *(f"{name}(da.asarray({arguments}))" if name.startswith("np.") and arguments == "M" else
      f"{'' if name.startswith('np.') else 'da.'}{name}({arguments})"
      for arguments, names in ARGUMENTS.items() for name in names.split()),
    *(f"da.{name}({'I' if 'dd' not in ''.join(one.types) and 'd->' not in ''.join(one.types) else 'V'}{', J' * (one.nin - 1)})"
      for name, one in UFUNCS.items()),
    *OTHER_CALLS,
]  # fmt: skip


def from_netcdf(values):
    file = netCDF4.Dataset(f"{id(values)}.nc", "w", memory=0)
    axes = [file.createDimension(f"axis{axis}", length) for axis, length in enumerate(values.shape)]
    hidden = values.data[values.mask]
    variable = file.createVariable("x", values.dtype, axes, fill_value=hidden[0] if hidden.size else -1)
    variable[:] = values
    return da.from_array(variable, 4, missing="mask")


ORIGINS = {
    "NumPy": lambda values: values,
    "Coterie": lambda values: da.ma.masked_where(da.from_array(values.mask, 4) & True, values.data),
    "Dask": functools.partial(dask.array.from_array, chunks=12),
    "netCDF": from_netcdf,
}


def read_hdf5(path):
    with pytest.importorskip("h5py").File(path) as file:
        return file["x"][:]


def visible(result):
    """Return all numbers of a result, with nan for the masked ones."""
    if isinstance(result, (tuple, list)):
        return np.concatenate([[], *map(visible, result)])
    if isinstance(result, dict):
        return np.empty(0)
    result = result.compute() if hasattr(result, "compute") else result
    return np.ma.filled(np.ma.asarray(result).astype(complex), np.nan).ravel()


def masked(values, hidden):
    result = np.ma.array(values, mask=np.zeros(values.shape, bool), copy=True)
    if hidden is not None:
        index = (1,) * values.ndim
        result[index] = hidden
        result[index] = np.ma.masked
    return result


@pytest.mark.parametrize(
    "call",
    [pytest.param(call, marks=[pytest.mark.requires(package="h5py")] * ("hdf5" in call)) for call in CALLS],
)
def test_the_numbers_under_a_mask_never_count(call, tmp_path):
    def run(**inputs):
        plain = {name: da.from_array(values, 4) for name, values in INPUTS.items()}
        names = {"ml": ml, "zarr": zarr, "path": str(tmp_path), **plain, **inputs}
        return visible(eval(call, globals() | names))

    expected = run()
    for name in sorted(set(re.findall(r"\b[MNVWIJ]\b", call))):
        for origin, convert in ORIGINS.items():
            where = f"{name} is from {origin}"
            np.testing.assert_allclose(
                run(**{name: convert(masked(INPUTS[name], None))}), expected, 1e-6, 1e-9, err_msg=where
            )
            try:
                first, second = (run(**{name: convert(masked(INPUTS[name], hidden))}) for hidden in (-3, 20))
            except (TypeError, ValueError) as error:
                assert re.search("masked|NaN|not finite", str(error)), where  # noqa: PT017 - a result is as good as this error
            else:
                np.testing.assert_allclose(first, second, 1e-6, 1e-9, err_msg=where)


def test_the_table_has_every_public_function():
    text = " ".join([*CALLS, *(f"da.{name}(" for name in UNTESTED.split())])
    modules = {"da": da, "da.fft": da.fft, "da.linalg": da.linalg, "da.ma": da.ma, "da.stats": stats}
    for prefix, module in (modules | {"da.image": image, "ml": ml}).items():
        own = [name for name in module.__all__ if getattr(module, name) is not getattr(np, name, ...)]
        assert [name for name in own if f"{prefix}.{name}(" not in text] == []
