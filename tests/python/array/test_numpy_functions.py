"""Each function does what NumPy's function of that name does: every row runs with both modules."""

from __future__ import annotations

import inspect
import re
import warnings
from typing import Any

import numpy as np
import pytest
from numpy.testing.overrides import get_overridable_numpy_array_functions

import coterie.array as da
from coterie.array._core import calls
from coterie.array._interop import protocols

A = np.random.default_rng(1).normal(size=(23, 17)).round(2)
B = np.random.default_rng(2).integers(-5, 6, size=(23, 17))
V = np.arange(17.0) - 4
N = np.where(A > 1, np.nan, A)
C = A + 1j * B

# Expressions of the module `xp` and the arrays above, whose names are in lower case here.
SAME = """
xp.ones((3, 4)) ; xp.zeros(5, dtype=int) ; xp.full((2, 2), 7) ; xp.empty((2, 0)) ; xp.ones_like(b) ; xp.zeros_like(a, dtype=bool)
xp.full_like(b, 3) ; xp.arange(10) ; xp.arange(2, 11, 3) ; xp.arange(1.0, 2.0, 0.1) ; xp.arange(5, 0, -2) ; xp.arange(3, dtype="f4") ; xp.arange(2, dtype=bool)
xp.linspace(0, 1, 11) ; xp.linspace(0, 1, 10, endpoint=False) ; xp.linspace(2, 2, 1) ; xp.linspace(0, 10, 5, dtype=int)
xp.eye(5) ; xp.eye(4, M=6, k=1) ; xp.diag(v) ; xp.diag(v, -2) ; xp.diag(a) ; xp.diag(a, 3) ; xp.tri(4, 5, 1)
xp.indices((3, 4)) ; xp.meshgrid(v, v[:3])[0] ; xp.meshgrid(v, v[:3], indexing="ij")[1] ; xp.asarray([[1, 2], [3, 4]])
a + b ; a - v ; a * 2 ; a / b ; a // b ; a % b ; b // 3 ; b % 3 ; b % -3 ; a % -1.5 ; a // -1.5 ; -a ; abs(b) ; a ** 2 ; b ** 2
2 - a ; 1 / a ; 2.0 ** b[0:1] ; a ** 0.5 ; abs(a) ** 1.5 ; divmod(b, 4)[1] ; b & 3 ; b | 1 ; b ^ b[0] ; ~b ; b << 2 ; b >> 1
a > b ; a >= 0 ; b == 3 ; b != b[0] ; a < 0.5 ; (a > 0) & (b > 0) ; ~(a > 0) ; b.astype("i1") + b.astype("i2") ; b.astype("u1") * 2
b.astype("f4") * 2.5 ; a.astype("f4") + np.float64(1) ; (a > 0) + (b > 0) ; (a > 0) * 3 ; b.astype("u1") < 300 ; b.astype("i1") == 1000
xp.sin(a) ; xp.cos(a) ; xp.tan(a) ; xp.exp(a) ; xp.log(abs(a)) ; xp.sqrt(abs(a)) ; xp.arctan2(a, b) ; xp.hypot(a, b) ; xp.tanh(a)
xp.exp(b) ; xp.sin(b.astype("f4")) ; xp.log1p(abs(a)) ; xp.floor(a) ; xp.ceil(a) ; xp.trunc(a) ; xp.rint(a) ; xp.sign(a) ; xp.sign(b)
xp.isnan(n) ; xp.isfinite(n) ; xp.signbit(a) ; xp.maximum(a, b) ; xp.minimum(n, 0) ; xp.fmax(n, 0) ; xp.fmin(n, a) ; xp.logical_and(a, b)
xp.logical_not(b) ; xp.square(a) ; xp.reciprocal(a) ; xp.copysign(a, b) ; xp.logaddexp(a, b) ; xp.nextafter(a, b) ; xp.deg2rad(a)
xp.modf(a)[0] ; xp.frexp(a)[1] ; xp.cbrt(a) ; xp.float_power(abs(a), 2) ; xp.spacing(a) ; xp.angle(c) ; xp.real(c) ; xp.imag(c) ; xp.conj(c)
c * 2 ; c + a ; abs(c) ; c == c ; xp.exp(c) ; c.sum() ; c.mean(axis=0) ; c.T ; c[2:5] ; xp.concatenate([c, c]) ; c.var() ; c.prod(axis=1)
a.astype("f2") + 1 ; a.astype("f2").sum() ; a.astype("f2").mean() ; a.astype("f2").max(axis=0)
xp.where(a > 0, a, b) ; xp.where(a > 0, a, 0) ; xp.where(a > 0, 1, 0) ; xp.clip(a, -1, 1) ; xp.clip(b, None, 2) ; xp.around(a, 1) ; xp.round(a)
xp.nan_to_num(n) ; xp.isclose(a, a + 1e-9) ; xp.select([a > 1, a > 0], [a, b]) ; xp.choose(b % 3, [a, a * 2, a * 3])
a.sum() ; a.sum(axis=0) ; a.sum(axis=1) ; a.sum(axis=-1, keepdims=True) ; b.sum() ; b.astype("i1").sum(axis=0) ; b.astype("u1").sum()
(a > 0).sum() ; a.sum(axis=(0, 1), keepdims=True) ; a.astype("f4").sum(axis=0) ; a.sum(dtype="f4") ; b.prod(axis=0) ; (a / 9).prod()
a.mean() ; a.mean(axis=0) ; b.mean(axis=1) ; a.astype("f4").mean() ; a.var() ; a.var(axis=0) ; a.std(axis=1, ddof=1) ; b.std() ; a.astype("f4").std()
a.min() ; a.max(axis=0) ; b.min(axis=1) ; b.astype("u1").max() ; n.max() ; n.min(axis=0) ; (a > 0).any() ; (a > 9).any(axis=0) ; (a > -9).all()
(a > 0).all(axis=1) ; a.argmin() ; a.argmax() ; a.argmax(axis=0) ; b.argmin(axis=1) ; b.argmax(axis=0) ; n.argmax() ; xp.ptp(a, axis=0)
xp.average(a, axis=0) ; xp.average(a, weights=abs(a)) ; xp.average(a, axis=1, weights=v ** 2) ; xp.count_nonzero(b) ; xp.count_nonzero(b, axis=0)
xp.nansum(n) ; xp.nansum(n, axis=0) ; xp.nanmean(n, axis=1) ; xp.nanvar(n) ; xp.nanstd(n, axis=0) ; xp.nanmin(n) ; xp.nanmax(n, axis=0)
xp.nanprod(n / 9, axis=0) ; xp.nanargmax(n) ; xp.nanargmin(n, axis=0) ; xp.nanmedian(n) ; xp.nanpercentile(n, 30) ; xp.nancumsum(n, axis=0)
xp.cumsum(a, axis=0) ; xp.cumsum(a, axis=1) ; xp.cumsum(b) ; xp.cumprod(a, axis=1) ; xp.cumsum(b.astype("i1"), axis=0) ; xp.cumsum(a.astype("f4"))
xp.diff(a) ; xp.diff(a, axis=0, n=2) ; xp.diff(b, prepend=0) ; xp.ediff1d(a) ; xp.gradient(a)[0] ; xp.gradient(v)
a[3] ; a[3, 4] ; a[-1] ; a[2:9] ; a[::2, ::-3] ; a[..., 2] ; a[None, 2] ; a[:, None] ; a[[3, 1, 1]] ; a[:, [0, 5]] ; a[[1, 2], [3, 4]]
a[5:2] ; a[::-1] ; a[b[:, 0] > 0] ; a[a > 0] ; a[[True] * 10 + [False] * 13] ; a[np.array([[0, 1], [2, 3]])] ; a[2, [1, 3]] ; a[[1, 3], 2:5]
a[a > 0].sum() ; a[a > 0].max() ; a[a > 0].mean() ; (a[a > 0] + a[a > 0] * 2).sum() ; a[b[:, 0] > 0].sum(axis=1) ; a[b[:, 0] > 0].sum(axis=0)
a[a > 0][:3] ; xp.sin(a[a > 0]) ; a[v.argmin()] ; xp.take(a, [2, 3], axis=1) ; xp.compress([True, False, True], a, axis=0) ; xp.extract(a > 0, a)
xp.nonzero(b)[0] ; xp.flatnonzero(b) ; xp.argwhere(b > 3) ; xp.where(b > 3)[1]
a.T ; xp.transpose(xp.ones((2, 3, 4)), (1, 2, 0)) ; xp.swapaxes(a, 0, 1) ; xp.moveaxis(xp.ones((2, 3, 4)), 0, -1) ; xp.rollaxis(xp.ones((2, 3, 4)), 2)
a.reshape(-1) ; a.reshape(17, 23) ; a.T.reshape(-1) ; (a + a.T.T).reshape(23, 17, 1) ; (a + v).reshape(17, 23) ; a.ravel() ; a[:, :16].reshape(23, 4, 4)
xp.squeeze(a[:1]) ; xp.expand_dims(a, (0, 2)) ; xp.atleast_2d(v) ; xp.atleast_3d(v) ; xp.flip(a) ; xp.flip(a, 0) ; xp.flipud(a) ; xp.fliplr(a)
xp.rot90(a) ; xp.rot90(a, 2) ; xp.rot90(a, 3) ; xp.broadcast_to(v, (3, 17)) ; xp.broadcast_arrays(a, v)[1]
xp.concatenate([a, b]) ; xp.concatenate([a, b], axis=1) ; xp.concatenate([a, v[None]], axis=0) ; xp.stack([a, b]) ; xp.stack([a, b], axis=-1)
xp.vstack([v, a]) ; xp.hstack([v, v]) ; xp.hstack([a, b]) ; xp.dstack([a, b]) ; xp.block([[a, b], [b, a]]) ; xp.split(a[:20], 4)[1] ; xp.split(a, [3, 9])[2]
xp.append(v, [1.0]) ; xp.insert(v, 2, 9.0) ; xp.insert(a, [1, 3], 5.0, axis=1) ; xp.delete(v, [1, 2]) ; xp.delete(a, 3, axis=0)
xp.repeat(a, 2, axis=0) ; xp.repeat(v, 3) ; xp.tile(a, (2, 1)) ; xp.tile(v, 2) ; xp.roll(a, 3) ; xp.roll(a, -2, axis=1) ; xp.roll(a, (1, 2), axis=(0, 1))
xp.pad(a, 2) ; xp.pad(a, ((1, 2), (0, 3)), constant_values=5) ; xp.pad(a, 2, "edge") ; xp.pad(a, 3, "reflect") ; xp.pad(a, 2, "wrap") ; xp.pad(v, 1, "mean") ; xp.pad(a, ((3, 1), (0, 2)), "maximum", stat_length=2)
xp.diagonal(a) ; xp.diagonal(a, 2) ; xp.trace(a) ; xp.tril(a) ; xp.triu(a, 1)
a @ a.T ; xp.dot(a, v) ; xp.dot(v, v) ; xp.vdot(v, v) ; xp.outer(v, v) ; xp.tensordot(a, a, ((0,), (0,))) ; xp.einsum("ij,kj->ik", a, a)
xp.einsum("ij->", a) ; xp.einsum("...j,j->...", a, v) ; a.T @ a ; v @ v ; a @ v
xp.median(a) ; xp.median(a, axis=0) ; xp.median(a, axis=1, keepdims=True) ; xp.percentile(a, [10, 50]) ; xp.percentile(a, 30, axis=0) ; xp.quantile(a, 0.3)
xp.unique(b) ; xp.unique(b, return_counts=True)[1] ; xp.union1d(v, v + 1) ; xp.isin(b, [1, 2]) ; xp.searchsorted(v, [0.5, 3.0]) ; xp.digitize(a, [-1, 0, 1])
xp.histogram(a, bins=5, range=(-1, 1))[0] ; xp.histogram(a, bins=7)[0] ; xp.histogram(a, bins="auto")[0] ; xp.histogram(a, bins="sqrt", range=(0, 1))[1] ; xp.histogram(a, bins=[-1, 0, 2])[0] ; xp.histogram(a, bins=4, density=True)[0]
xp.histogram2d(a[:, 0], a[:, 1], bins=3, range=((-1, 1), (-1, 1)))[0] ; xp.bincount(abs(b[0])) ; xp.cov(a) ; xp.corrcoef(a) ; xp.cov(v, v)
xp.apply_along_axis(sorted, 0, a) ; xp.piecewise(a, [a < 0, a >= 0], [lambda x: -x, lambda x: x * 2]) ; xp.allclose(a, a) ; xp.isclose(a, b)
np.lib.stride_tricks.sliding_window_view(a, (2, 3)) ; np.lib.stride_tricks.sliding_window_view(a, 3, 0).sum(axis=-1) ; np.lib.stride_tricks.sliding_window_view(b.astype("i2"), 5, 1).sum(axis=-1) ; np.lib.stride_tricks.sliding_window_view(a > 0, (4, 1)).all(axis=(2, 3)) ; np.lib.stride_tricks.sliding_window_view(n, (7, 2), (0, 0)).max(axis=(2, 3)) ; np.lib.stride_tricks.sliding_window_view(a, 4, 1).std(axis=-1)
np.sum(a) ; np.sin(a) ; np.add.reduce(a) ; np.add.outer(v, v) ; np.concatenate([a, a]) ; np.mean(a, axis=0) ; np.where(a > 0, a, 0) ; np.clip(a, 0, 1)
np.arange(17) * a ; np.float64(2) * a ; a + [1.0] * 17 ; np.maximum(a, 0) ; np.linalg.norm(a) ; np.sort(a, axis=0)
xp.zeros_like(b, dtype="U2") ; xp.zeros_like(b.astype("S2")) ; xp.zeros_like(b, dtype="i4,U2") ; xp.eye(3, dtype="U2") ; xp.eye(2, dtype="S1")
xp.arange(300)[np.array([1, -2], "i1")] ; xp.arange(300)[np.array([1, 200], "u1")] ; xp.take(xp.arange(300), np.array([1, -2], "i1"), mode="wrap") ; xp.take(xp.arange(300), np.int8(-2), mode="wrap") ; xp.take(v[v > 0], 30, mode="wrap")
xp.einsum(a, [0, 26]) ; xp.einsum(a, [26, 0])
xp.insert(v, 1, [8, 9]) ; xp.insert(v, [1], v) ; xp.insert(a, 2, a[:3], axis=0) ; xp.insert(a, 2, a.T[:3], axis=1) ; xp.insert(a, [-1], [8, 9], axis=1) ; xp.insert(a, 2, a[:, 0], axis=1)
complex(c[0, 0]) ; divmod(7, abs(b) + 1)[1] ; [[1.0] * 23] @ a ; a.to_device("cpu") ; xp.dot(a, 2.0)
xp.indices(()) ; xp.meshgrid(v, v[:3], sparse=True)[1] ; xp.broadcast_to(v[v > 0], (2, 12)) ; b.astype(str) ; xp.where(True, a, -a)
xp.take(v, [-3, 99], mode="clip") ; xp.delete(xp.arange(300), np.arange(0, 300, 2)) ; xp.diff(a, 0) ; (a > 0)[b > 0].max() ; a[b > 0].max(initial=9)
xp.histogramdd(a[:, :2], bins=3)[0] ; xp.histogramdd(a[:, :2], bins=3, density=True)[0] ; xp.histogramdd(v, bins=3)[0] ; xp.histogram(v[:0], bins=2)[1]
xp.linalg.vector_norm(a, axis=1) ; xp.concatenate([b.astype(object), b]) ; xp.histogramdd([v, v * v], bins=2)[0]
a.transpose(np.argsort([5, 3])) ; a.transpose(None) ; a.transpose(1, 0) ; v.transpose(0)
((a + a[:17].sum()) - a.mean(axis=0)).std() ; (xp.sin(a) ** 2 + xp.cos(a) ** 2).mean() ; ((2 * a + 1) * a - 3).sum()
"""

ROWS = [row.strip() for row in re.split(r"[;\n]", SAME) if row.strip()]


def arrays(xp: Any, chunks: Any = (5, 4)) -> dict[str, Any]:
    named = {"a": A, "b": B, "v": V, "n": N, "c": C}
    if xp is np:
        return {"xp": np, "np": np, **named}
    ours = {name: da.from_array(array, chunks=chunks[: array.ndim]) for name, array in named.items()}
    return {"xp": da, "np": np, **ours}


@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS)
def test_an_expression_matches_numpy(row: str) -> None:
    with warnings.catch_warnings(), np.errstate(all="ignore"):
        warnings.simplefilter("ignore")
        wanted = np.asarray(eval(row, arrays(np)))
        actual = eval(row, arrays(da))
    if isinstance(actual, da.Array):
        assert actual.ndim == wanted.ndim, actual
        assert all(
            np.isnan(here) or here == there for here, there in zip(actual.shape, wanted.shape, strict=True)
        )
        assert actual.dtype == wanted.dtype
        actual = actual.compute()
    assert np.shape(actual) == wanted.shape
    assert np.asarray(actual).dtype == wanted.dtype
    if wanted.dtype.kind in "fc":
        close = {"f2": 1e-2, "f4": 1e-4}.get(wanted.dtype.str[1:], 1e-9)
        close = close if not re.search("f2|f4", row) else max(close, 1e-4)
        np.testing.assert_allclose(actual, wanted, rtol=close, atol=close)
    else:
        np.testing.assert_array_equal(actual, wanted)


@pytest.mark.parametrize(
    "row",
    [
        "xp.percentile(a, lazy(30), axis=0)",
        "xp.nanquantile(n, lazy(0.3))",
        "xp.quantile(a, lazy([0.1, 0.2]))",
        "xp.delete(v, lazy([1, 3]))",
        "xp.repeat(v[:2], lazy([1, 3]))",
        "xp.cov(a, aweights=lazy([0.5] * 17))",
        "xp.pad(v, 2, 'linear_ramp', end_values=lazy([1, 2]))",
        "xp.digitize(v, lazy([0, 2, 5]))",
    ],
)
@pytest.mark.parametrize("xp", [np, da])
def test_a_parameter_may_be_a_chunked_array(row, xp):
    wanted = eval(row, {**arrays(np), "lazy": np.asarray})
    np.testing.assert_allclose(eval(row, {**arrays(da), "xp": xp, "lazy": da.asarray}), wanted)


def test_a_parameter_that_is_passed_on_to_numpy_with_a_block_is_computed():
    parameter = da.asarray([1, 2])

    def join(block):
        joined = np.concatenate([block, parameter])
        assert type(joined) is np.ndarray
        return joined

    assert calls.whole(join, "join", [da.arange(1)], ((3,),), int).compute().tolist() == [0, 1, 2]


def test_each_function_that_numpy_passes_on_has_a_signature() -> None:
    functions = [
        each for each in get_overridable_numpy_array_functions() if each.__module__.startswith("numpy")
    ]
    assert {np.where, np.concatenate, np.dot} <= {*functions}
    assert all(isinstance(protocols.signature(each), inspect.Signature) for each in functions)
