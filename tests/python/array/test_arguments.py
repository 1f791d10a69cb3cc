"""No argument is ignored: functions on chunked arrays take NumPy's arguments, write where NumPy writes, and stay lazy."""

from __future__ import annotations

import inspect
import math
import platform
import re
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import coterie.array as da
from support.systems import IS_WINDOWS

A = np.random.default_rng(1).normal(size=(9, 7)).round(2)
B = np.random.default_rng(2).integers(-5, 6, size=(9, 7))
N = np.where(A > 1, np.nan, A)
M = A > -0.5
O = np.array([[1, 2.5, 3], [4, 5, 6]], object)  # noqa: E741 - one letter for each array

# Expressions that give the same with NumPy's arrays and with chunked ones.
SAME = """
np.sum(a, where=m) ; np.sum(a, axis=0, where=m) ; np.sum(b, initial=100) ; np.sum(b, axis=1, initial=2.5) ; np.sum(a, 0, "f4", keepdims=True)
np.prod(b, axis=0, where=m) ; np.prod(b, axis=0, initial=2) ; np.mean(a, axis=1, where=m, keepdims=True) ; np.mean(b, where=m) ; np.sum(a, where=m[0])
np.var(a, axis=0, where=m) ; np.std(a, where=m, ddof=1) ; np.var(b, correction=1) ; np.std(a, axis=0, mean=a.mean(axis=0, keepdims=True))
np.min(a, axis=0, where=m, initial=9) ; np.max(b, where=m, initial=-9) ; np.max(a, initial=100) ; np.min(a, axis=(0, 1)) ; np.max(b[:0], axis=0, initial=3)
np.any(a > 1, axis=0, where=m) ; np.all(a > 0, axis=1, where=m) ; np.all(a[:0], axis=0) ; np.argmax(a, 1, keepdims=True) ; np.ptp(a, 0, keepdims=True)
np.nansum(n, axis=0, where=m) ; np.nanprod(n, where=m, initial=2) ; np.nanmean(n, axis=0, where=m) ; np.nanvar(n, axis=1, ddof=1) ; np.nanstd(n, where=m)
np.nanmin(n, axis=0, where=m, initial=4) ; np.nanmax(n, initial=2) ; np.nanvar(n, axis=0, ddof=9) ; np.nanstd(n.astype("f4")) ; np.nanvar(n.astype("f4"), axis=0)
np.nansum(n[m]) ; np.nanmean(n[m]) ; np.nanstd(n[m]) ; a[m].var() ; a[m].std(ddof=1) ; b[m].prod() ; a[m].min() ; a[m[:, 0]].mean(axis=0) ; a[m[:, 0]].sum(axis=1, keepdims=True)
np.cumsum(a, 0, "f4") ; np.nancumsum(n, axis=1) ; np.nancumprod(n) ; np.cumsum(a[m])
np.add.reduce(a) ; np.add.reduce(a, axis=None, where=m) ; np.add.reduce(b, initial=5) ; np.subtract.reduce(a, axis=1) ; np.logical_xor.reduce(b) ; np.fmax.reduce(n, 1) ; np.bitwise_or.reduce(b, axis=None, where=m) ; np.hypot.reduce(a[m]) ; np.subtract.accumulate(b, 1) ; np.add.reduce(o, axis=1) ; np.subtract.reduce(o)
np.amax(a, 0) ; np.amin(b, initial=-9) ; np.copy(a) ; np.array_equal(o, o) ; np.nan_to_num(n[:2]).sum()
np.maximum.accumulate(a, axis=1) ; np.add.accumulate(a) ; np.add.reduceat(a, [0, 3, 5], axis=1) ; np.multiply.outer(a[0], b[0]) ; np.minimum.reduce(a, axis=(0, 1))
np.add(b.astype("i1"), b.astype("i1") * 30, dtype="i8") ; np.multiply(a, 2, dtype="f4") ; np.sqrt(b * b, dtype="f4") ; np.modf(a)[1] ; np.divmod(b, 3)[1]
a[0, 0].sum(axis=0) ; a[0, 0].max(axis=-1) ; np.cumsum(a[0, 0], axis=0) ; np.argmin(a[0, 0], axis=0) ; a[:0].sum() ; a[:0].mean(axis=1) ; a[:0].any(axis=0)
np.sum(o) ; np.sum(o, axis=0) ; np.max(o, axis=1) ; np.mean(o, axis=0) ; np.any(o) ; np.argmax(o, axis=1) ; np.cumsum(o, axis=1) ; np.prod(o, axis=1, keepdims=True)
np.eye(9) @ a ; A.T @ a ; a.T @ A ; np.matmul(a.T, a, dtype="f4") ; A + a ; A - a ; A * b ; A / a ; A // a ; A % a ; B ** abs(b) ; A > a ; A == a ; B & b ; B << abs(b)
divmod(A, a)[0] ; np.float64(2) - a ; np.int8(3) ** abs(b) ; [1.0] * 7 + a ; np.vecdot(a, a) ; np.where(M, a, 0) ; np.arctan2(A, a)
np.concatenate([a, b], axis=1, dtype="f4") ; np.stack([a, b], axis=-1) ; np.vstack([A, a]) ; np.hstack((a, a), dtype="f4") ; np.dstack([a, a]) ; np.block([[a, A]])
np.reshape(a, (7, 9)) ; np.reshape(a, (7, 9), order="F") ; np.ravel(a) ; np.ravel(a, "F") ; a.reshape(3, 3, 7, order="F") ; a.flatten("F") ; np.round(a, 1) ; np.take(a, [3, 60])
np.take(a, [1, 2], 1) ; np.unique(b) ; np.expand_dims(a, 0) ; np.atleast_3d(a) ; np.split(a, 3)[1] ; np.clip(a, 0, None) ; np.clip(a, min=0) ; np.transpose(a) ; np.pad(a, 1, constant_values=4)
np.histogram(a, 5, (-1, 1))[0] ; np.histogram(a, 4, (-1, 1), True)[0] ; np.average(a, 0, abs(A)) ; np.count_nonzero(b, 1, keepdims=True) ; np.diff(a, 1, 0) ; np.array_equal(a, a)
np.einsum(a, [0, 1], b, [0, 1], [1]) ; np.einsum("ij,ij->j", a, b) ; np.tensordot(a, b, 2) ; np.linalg.norm(a, axis=0) ; np.sort(a, 0) ; np.interp(a, [-1, 1], [0, 5]) ; np.trapezoid(a, axis=0)
np.ones_like(a, dtype=int) ; np.asarray([1, 2], like=a) ; np.zeros((2, 3), like=a) ; np.arange(3, like=a) ; np.full((2, 2), 7, like=a) ; np.fromfunction(lambda i, j: i + j, (2, 3), like=a)
a ** -1 ; a ** 0 ; a ** 1 ; a ** 3 ; a ** 2.0 ; b ** 3 ; (a > 0) ** 2 ; abs(a) ** -0.5 ; a.astype("f4") ** -1 ; b ** 2.0 ; b ** 1.0 ; b ** 1 ; b ** 4 ; a ** 4 ; (a + 1j * b) ** 3
np.average(a[:7], (1, 0), abs(A[:7].T)) ; np.average(b.astype("i1"), weights=M * 100) ; np.average(a, 0, abs(A[:, 0]), returned=True)[1] ; np.average(n, returned=True)[1]
np.average(a[m]) ; np.average(a[m], weights=abs(b[m]) + 1) ; a[m[:, 0]].sum(axis=1, dtype="f4") ; np.tril(a[0]) ; np.triu(a[0], 1)
np.shape(a) ; np.ndim(a) ; np.size(a) ; np.size(a, 0) ; np.result_type(a, "f4", 3) == "f8" ; np.iscomplexobj(a) ; np.can_cast(b, "f4")
"""

ROWS = [row.strip() for row in re.split(r"[;\n]", SAME) if row.strip()]


def names(xp: Any) -> dict[str, Any]:
    arrays = {"a": A, "b": B, "n": N, "m": M, "o": O}
    known = {"np": np, "A": A, "B": B, "M": M}
    if xp is np:
        return {**known, **{name: array.copy() for name, array in arrays.items()}}
    return {**known, **{name: da.from_array(array.copy(), chunks=(4, 3)) for name, array in arrays.items()}}


def same(actual: Any, wanted: Any) -> None:
    actual, wanted = np.asarray(actual), np.asarray(wanted)
    assert (actual.shape, actual.dtype) == (wanted.shape, wanted.dtype)
    if wanted.dtype.kind in "fc":
        np.testing.assert_allclose(
            actual, wanted, rtol=1e-4 if wanted.dtype.itemsize == 4 else 1e-9, atol=1e-6
        )
    else:
        np.testing.assert_array_equal(actual, wanted)


@pytest.fixture(autouse=True)
def numpy_does_not_warn() -> Iterator[None]:
    with warnings.catch_warnings(), np.errstate(all="ignore"):
        warnings.simplefilter("ignore")
        yield


@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS)
def test_arguments_mean_what_they_mean_in_numpy(row: str) -> None:
    actual = eval(row, names(da))
    if isinstance(actual, da.Array):
        computed = np.asarray(actual.compute())
        assert actual.ndim == computed.ndim
        assert actual.dtype in (computed.dtype, object)
        for promised, length in zip(actual.shape, computed.shape, strict=True):
            assert math.isnan(promised) or promised == length
    same(actual, eval(row, names(np)))


# Statements that change `y`, which starts as a copy of `a` or, in the second table, of `b`.
WRITTEN = """
np.add(a, 1.5, out=y) ; np.add(a, a[0], y) ; np.add(a, 1, out=y, where=m) ; np.sin(a, out=y) ; np.multiply(a[0], 2, out=y)
np.copyto(y, 7) ; np.copyto(y, a[0], where=m) ; np.put(y, [0, 5, -1], [7, 8, 9]) ; np.place(y, m, [1, 2, 3]) ; np.putmask(y, m, a * 2) ; np.fill_diagonal(y, 5)
np.put_along_axis(y, np.array([[1], [2]] * 4 + [[0]]), 9.0, 1) ; np.add.at(y, ([0, 0, 1], [1, 1, 2]), 1.0) ; np.negative.at(y, [0, 2]) ; np.cumsum(a, 0, out=y) ; np.clip(a, 0, 1, out=y)
np.round(a, 1, out=y) ; np.concatenate([a[:4], a[4:]], out=y) ; np.modf(a, out=(y, None)) ; np.subtract(y, 1, out=y) ; np.matmul(a, a[:7], out=y) ; np.take(y, [0] * 9, 0, out=y)
np.maximum.accumulate(a, out=y) ; np.copyto(dst=y, src=b) ; np.sort(a, 0).shape
"""


@pytest.mark.slow
@pytest.mark.parametrize("row", [row.strip() for row in re.split(r"[;\n]", WRITTEN) if row.strip()])
@pytest.mark.parametrize("kind", ["f8", "i8"])
def test_numpy_functions_that_write_in_place_do_the_same_or_raise(row: str, kind: str) -> None:
    wanted, actual = names(np), names(da)
    start = wanted["a"].astype(kind)
    wanted["y"], actual["y"] = start.copy(), da.from_array(start.copy(), chunks=(4, 3))
    before = actual["y"] + 0
    refused = None
    try:
        exec(row, wanted)
    except (TypeError, ValueError) as error:
        refused = type(error)
    if refused is None:
        exec(row, actual)
    else:
        with pytest.raises((TypeError, ValueError)):
            exec(row, actual)
    same(actual["y"], wanted["y"])
    same(before, start)


REDUCTIONS = [
    "sum",
    "prod",
    "mean",
    "var",
    "std",
    "min",
    "max",
    "any",
    "all",
    "argmin",
    "argmax",
    "cumsum",
    "cumprod",
]


@pytest.mark.slow
@pytest.mark.parametrize("name", REDUCTIONS)
@pytest.mark.parametrize("make", [da.zeros, np.zeros])
def test_reductions_write_into_out(name: str, make: Callable[..., Any]) -> None:
    x = da.from_array(A, chunks=(4, 3))
    wanted = getattr(A, name)(axis=0)
    for reduce in (
        getattr(x, name),
        lambda **given: getattr(da, name)(x, **given),
        lambda **given: getattr(np, name)(x, **given),
    ):
        target = make(wanted.shape, dtype=wanted.dtype)
        assert reduce(axis=0, out=target) is target
        same(target, wanted)
        with pytest.raises(ValueError, match="out= has the shape"):
            reduce(axis=0, out=make((2, 3)))


def test_numpy_arrays_take_chunked_ones_in_place() -> None:
    a = A.copy()
    x = da.from_array(a, chunks=4, copy=False)
    a += x
    same(a, A * 2)
    np.copyto(a, x[0])
    same(a, np.broadcast_to(A[0] * 2, A.shape))
    with pytest.raises(TypeError, match="same_kind"):
        np.add(x, 1, out=B.copy())


def public() -> Iterator[Any]:
    mine = ("_array", "padding", "products", "reductions", "running", "shapes", "storing", "ufuncs")
    for owner in (da, da.Array):
        for name, one in vars(owner).items():
            if (
                name.startswith("_")
                or not callable(one)
                or inspect.isclass(one)
                or name
                in ("map_blocks", "map_overlap", "coarsen", "to_zarr", "to_hdf5")  # these pass arguments on
            ):
                continue
            if getattr(one, "__module__", "").rpartition(".")[2] in mine:
                yield pytest.param(one, id=f"{owner.__name__}.{name}")


@pytest.mark.slow
@pytest.mark.parametrize("function", list(public()))
def test_a_misspelt_argument_is_refused_by_name(function: Callable[..., Any]) -> None:
    x = da.ones((4, 4), chunks=2)
    required = [
        one
        for one in inspect.signature(function).parameters.values()
        if one.default is one.empty and one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL)
    ]
    args = [x, *([1] * (len(required) - 1))] if required else [x] * getattr(function, "nin", 1)
    with pytest.raises((TypeError, ValueError), match="axess"):
        function(*args, axess=0)


def test_a_misspelt_argument_is_refused_by_the_function_that_it_is_passed_on_to(tmp_path: Path) -> None:
    x = da.ones((4, 4), chunks=2)
    for call in (
        lambda: da.coarsen(da.sum, x, {0: 2}, axess=0),
        lambda: x.to_zarr(tmp_path / "a.zarr", axess=0),
    ):
        with pytest.raises((TypeError, ValueError), match="axess"):
            call()


@pytest.mark.requires(package="h5py")
def test_a_misspelt_argument_is_refused_by_h5py(tmp_path: Path) -> None:
    with pytest.raises((TypeError, ValueError), match="axess"):
        da.ones((4, 4), chunks=2).to_hdf5(tmp_path / "a.h5", "/x", axess=0)


def test_arguments_that_a_reduction_does_not_have_are_refused_by_name() -> None:
    x = da.ones(3)
    for call in (
        lambda: x.any(initial=True),
        lambda: da.argmax(x, where=True),
        lambda: x.sum(ddof=1),
        lambda: da.mean(x, correction=1),
        lambda: x.compute(threds=1),
    ):
        with pytest.raises(
            TypeError, match=r"unexpected keyword argument '(initial|where|ddof|correction|threds)'"
        ):
            call()
    assert x.sum(split_every=2).compute() == 3


LAZY = """
np.shape(x) ; np.ndim(x) ; np.size(x) ; np.result_type(x, x) ; np.concatenate([x, x]) ; np.stack([x, x]) ; np.vstack([x, x]) ; np.hstack([x, x]) ; np.block([x, x])
np.reshape(x, (5, 2)) ; np.ravel(x) ; np.copy(x) ; np.amax(x) ; np.round(x) ; np.unique(x) ; np.split(x, 2) ; np.sum(x, where=x > 0) ; np.add(x, 1, out=y) ; np.copyto(y, x) ; np.eye(10) @ x ; np.atleast_2d(x)
np.median(x) ; np.quantile(x, 0.5) ; np.diff(x) ; np.subtract.reduce(x) ; np.cumsum(x) ; np.take(x, [1]) ; np.isin(x, [1]) ; np.flipud(x) ; np.select([x > 0], [x]) ; np.histogram(x, 3, (0, 1))
da.add(x, 1, out=y) ; np.allclose(x, x) ; np.broadcast_arrays(x, x) ; np.iscomplexobj(x) ; np.ones(10) + x ; np.piecewise(x, [x > 0], [1])
"""


@pytest.mark.parametrize("row", [row.strip() for row in re.split(r"[;\n]", LAZY) if row.strip()])
def test_numpys_functions_compute_nothing(row: str) -> None:
    called = []

    def seen(block: Any) -> Any:
        called.append(block.shape)
        return block

    x = da.ones(10, chunks=5).map_blocks(seen, dtype=float)
    eval(row, {"np": np, "da": da, "x": x, "y": da.zeros(10)})
    assert not called


def test_functions_that_only_numpy_has_compute_all_arguments_in_one_pass() -> None:
    called = []

    def seen(block: Any) -> Any:
        called.append(block.shape)
        return block

    x = da.ones(10, chunks=5).map_blocks(seen, dtype=float)
    assert np.array_equal(x, x + 0)
    assert len(called) == 2


def test_a_numpy_function_never_changes_a_computed_copy() -> None:
    x = da.arange(4, chunks=2)

    def change(array: Any) -> None:
        array[0] = 9

    with pytest.raises(TypeError, match=r"changes its argument.*x\.compute\(\)"):
        da._interop.protocols._computed(change, (x,), {})
    assert np.real_if_close(x).flags.writeable


def test_arrays_in_lists_tuples_and_dicts_are_computed() -> None:
    x, y = da.arange(3), da.ones(2)
    (actual, other) = da.compute([x, {"a": y, "b": (x.sum(), "text")}], 5)
    assert other == 5
    assert actual[0].tolist() == [0, 1, 2]
    assert actual[1]["a"].tolist() == [1, 1]
    assert actual[1]["b"] == (3, "text")
    (kept,) = da.persist({"a": x + 1})
    assert isinstance(kept["a"], da.Array)
    assert kept["a"].compute().tolist() == [1, 2, 3]
    assert da.compute([x], traverse=False)[0][0] is x


@pytest.mark.parametrize(
    "region", [slice(-3, None), slice(1, 4), slice(None, None, 2), slice(4, 1, -1), (slice(5, 2, -1),)]
)
def test_regions_are_those_of_numpy(region: Any) -> None:
    wanted, target = np.zeros(6), np.zeros(6)
    wanted[region] = [1, 2, 3]
    x = da.arange(1, 4, chunks=2).astype(float)
    stored = da.store(x, target, regions=region, return_stored=True)
    same(target, wanted)
    same(stored, [1.0, 2.0, 3.0])
    rows = np.zeros((2, 6))
    da.store(x, rows, regions=(1, region) if isinstance(region, slice) else (1, *region))
    same(rows, np.stack([wanted * 0, wanted]))
    with pytest.raises(ValueError, match=r"has the shape \(3,\), and its target \(2,\)"):
        da.store(x, target, regions=slice(-2, None))


def test_a_region_may_be_a_list_and_a_lock_need_not_be_a_context_manager() -> None:
    class Lock:
        taken = released = 0

        def acquire(self) -> None:
            self.taken += 1

        def release(self) -> None:
            self.released += 1

    lock, target = Lock(), np.zeros((2, 6))
    da.store(da.arange(1, 4, chunks=2), target, regions=(1, [0, -1, 3]), lock=lock)
    assert target.tolist() == [[0] * 6, [1, 0, 0, 3, 0, 2]]
    assert lock.taken == lock.released == 2


def test_bytes_are_seen_as_another_type_along_the_last_or_the_first_axis() -> None:
    x = da.from_array(B, chunks=4)
    same(x.view("i4"), B.view("i4"))
    same(x.view("i4", order="F"), np.ascontiguousarray(B.T).view("i4").T)
    same(x.view(), B)
    same(x.astype("f4", order="F"), B.astype("f4"))


@pytest.mark.skipif(platform.machine() not in ("x86_64", "AMD64"), reason="NumPy's results depend on the CPU")
@pytest.mark.parametrize("to", ["i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8"])
@pytest.mark.parametrize("of", ["f4", "f8"])
def test_floats_out_of_an_integer_types_range_wrap_as_in_numpy(of: str, to: str) -> None:
    if IS_WINDOWS and to in ("u4", "u8"):
        pytest.skip("C leaves this conversion undefined, and Microsoft's compiler has other results")
    floats = np.array(
        [-5.0, -0.5, 255.9, 300.0, -7e4, 3e9, -3e9, 1e10, 2.0**63, -1e19, np.nan, np.inf] * 9, of
    )
    with np.errstate(invalid="ignore"):
        same(da.from_array(floats, chunks=50).astype(to), floats.astype(to))


COPIES = """
x.astype(float) ; x.flatten() ; x.ravel() ; x.reshape(4) ; np.roll(x, 0) ; np.pad(x, 0) ; np.rot90(x[None], 0)[0] ; x.copy() ; +x ; x ** 1 ; np.concatenate([x])
"""


@pytest.mark.parametrize("row", [row.strip() for row in COPIES.split(";")])
def test_an_assignment_changes_no_other_array(row: str) -> None:
    x = da.zeros(4, chunks=2)
    y = eval(row, {"x": x, "np": np})
    y[0] = 1
    assert x.compute().tolist() == [0, 0, 0, 0]
    assert x.astype(float, copy=False) is x


def test_a_later_assignment_does_not_affect_a_function_on_blocks_of_unknown_length() -> None:
    x = da.unique(da.arange(5, chunks=2))
    doubled = x.map_blocks(lambda block: block * 2, dtype=int)
    x[0] = 9
    assert doubled.compute().tolist() == [0, 2, 4, 6, 8]


@pytest.mark.parametrize(
    "draw",
    [
        lambda given: da.random.default_rng(0).multinomial(5, given, size=3),
        lambda given: da.random.default_rng(0).multivariate_hypergeometric(given, 1, size=3),
    ],
)
def test_a_later_change_of_its_parameters_does_not_affect_a_distribution(draw: Callable[..., Any]) -> None:
    given = np.array([1, 0])
    drawn = draw(given)
    given[:] = 0, 1
    assert drawn.compute().any(axis=0).tolist() == [True, False]


@pytest.mark.parametrize(
    "call",
    [
        lambda x, v: da.map_blocks(np.add, x, v),
        lambda x, v: da.map_blocks(np.add, v, x),
        lambda x, v: da.map_blocks(np.add, da.ma.masked_less(x, 0), v),
        lambda x, v: da.map_blocks(np.add, x.astype(object), v, dtype=object),
        lambda x, v: da.map_blocks(np.add, x[0], v[v > 0]),
        lambda x, v: da.blockwise(np.add, "ij", x, "ij", v, "j", align_arrays=False),
        lambda x, v: da.map_overlap(np.add, x, v, depth=1, align_arrays=False),
    ],
)
def test_arrays_with_different_numbers_of_blocks_are_refused(call: Callable[..., Any]) -> None:
    with pytest.raises(ValueError, match="has 4 blocks along its axis 0, but the result has 5"):
        call(da.ones((23, 17), chunks=(5, 4)), da.ones(17, chunks=5))


def test_an_axis_of_length_one_is_broadcast_even_if_it_has_an_empty_chunk() -> None:
    x, one = da.ones(17, chunks=5), da.ones(1, chunks=((0, 1),))
    assert da.blockwise(np.add, "i", x, "i", one, "i").sum().compute() == 34
    assert da.apply_gufunc(np.add, "(),()->()", x, one).sum().compute() == 34
    assert da.map_overlap(np.add, x, one, depth=0).sum().compute() == 34


@pytest.mark.parametrize("arrays", [[], [[]], [[1], []]])
def test_block_refuses_empty_lists(arrays: list[Any]) -> None:
    with pytest.raises(ValueError, match="does not accept empty lists"):
        da.block(arrays)


def test_ufuncs_of_numpy_arrays_are_numpys() -> None:
    assert isinstance(da.sqrt(2.0), np.float64)
    assert isinstance(da.add(A, 1), np.ndarray)
    assert isinstance(da.add(A, da.ones(7)), da.Array)
    assert da.add.reduce(da.ones(3)).compute() == 3
    assert (da.add.nin, da.modf.nout, da.add.identity) == (2, 2, 0)


def test_each_side_of_a_border_has_its_own_value() -> None:
    a = np.arange(12.0).reshape(3, 4)
    for settings in (
        {"constant_values": ((1, 2), (3, 4))},
        {"mode": "linear_ramp", "end_values": ((1, 2), (3, 4))},
    ):
        actual = da.pad(da.from_array(a, chunks=2), 1, **settings)
        np.testing.assert_array_equal(actual.compute(), np.pad(a, 1, **settings))


def test_chunks_for_an_axis_that_does_not_exist_are_refused() -> None:
    with pytest.raises(np.exceptions.AxisError):
        da.ones((4, 4), chunks=2).rechunk({5: 1})


@pytest.mark.parametrize("settings", [{"scheduler": "synchronus"}, {"num_workers": 0}, {"threads": -1}])
def test_settings_that_no_scheduler_has_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(settings))):
        da.ones(3).compute(**settings)


def test_messages_about_blocks_name_arguments_that_the_function_has() -> None:
    x = da.ones((10, 6), chunks=(5, 6))
    with pytest.raises(ValueError, match="trim=False"):
        x.map_overlap(lambda block: block[1:-1, 1:-1], depth=1, dtype=float).sum().compute()
    with pytest.raises(ValueError, match="output_sizes="):
        da.apply_gufunc(lambda block: block, "(i)->()", x, output_dtypes=float).compute()
    with pytest.raises(ValueError, match="signature: 'i->'"):
        da.apply_gufunc(np.sum, "i->", x, output_dtypes=float)
    with pytest.raises(np.exceptions.AxisError):
        x.map_overlap(np.copy, depth={5: 1})


def test_windows_and_quantiles_may_have_no_elements() -> None:
    windows = np.lib.stride_tricks.sliding_window_view
    for shape, axis in [(0, 0), ((2, 0), None), ((0, 0), (1, 1))]:
        actual, wanted = (windows(one, shape, axis) for one in (da.asarray(A), A))
        da.assert_eq(actual, wanted)
        da.assert_eq(actual.sum(axis=-1), wanted.sum(axis=-1))
    with pytest.raises(TypeError, match="integer"):
        da.lib.stride_tricks.sliding_window_view(da.arange(5), 2.5)
    for function in (da.quantile, da.nanquantile, da.nanpercentile):
        assert function(da.zeros((0, 3)), [0.25, 0.5], axis=1).compute().shape == (2, 0)
        assert function(da.zeros((0, 3, 2)), [0.25, 0.5], axis=(1, 2)).compute().shape == (2, 0)


@pytest.mark.parametrize(
    "dates",
    [
        np.array(["2020-01-02", "NaT", "2020-01-02T03:04"]),
        np.array([b"2020", b"2021-03"]),
        np.array(["NaT"]),
        np.array([], str),
        np.array(["2020-01-02"], "M8[h]"),
        np.array(["2020-01-02"], "M8[D]").astype(object),
    ],
)
def test_dates_without_a_unit_get_the_one_that_numpy_finds(dates: Any) -> None:
    actual, wanted = da.from_array(dates, 1).astype("M8"), dates.astype("M8")
    assert actual.dtype == wanted.dtype
    np.testing.assert_array_equal(actual.compute(), wanted, strict=True)


def test_a_missing_string_comes_last_in_a_descending_sort() -> None:
    x = da.from_array(np.array(["a", np.nan, "b"], np.dtypes.StringDType(na_object=np.nan)))
    assert da.argsort(x, descending=True).compute().tolist() == [2, 0, 1]
    assert da.sort(x, descending=True).compute()[:2].tolist() == ["b", "a"]


def test_the_kind_of_sorting_the_triangle_and_the_old_mask_can_be_chosen() -> None:
    da.assert_eq(da.sort(B, kind="heapsort"), np.sort(B))
    da.assert_eq(da.argsort(B.ravel(), kind="stable", stable=False), np.argsort(B.ravel(), kind="stable"))
    da.assert_eq(da.linalg.eigvalsh(A[:7], UPLO="U"), np.linalg.eigvalsh(A[:7], UPLO="U"))
    da.assert_eq(da.linalg.eigh(A[:7], "U")[0], np.linalg.eigh(A[:7], "U")[0])
    x = da.ma.masked_array(da.ma.masked_less(da.arange(3), 1), [0, 0, 1], keep_mask=False)
    assert x.compute().tolist() == [0, 1, None]


@pytest.mark.parametrize(
    "call",
    """
    x.sum(split_every="a") ; x.moment(2, split_every=-1) ; x.topk(1, split_every=2.5) ; x.argtopk(1, split_every={0: "a"})
    da.bincount(x, split_every="a") ; da.ma.count(x, split_every="a") ; da.einsum("i->", x, split_every="a")
    da.reduction(x, np.sum, np.sum, split_every="a") ; da.percentile(x, 5, internal_method="a") ; da.sort(x, kind="a")
    da.linalg.eigh(da.eye(2), UPLO="a")
    """.strip()
    .replace("\n", ";")
    .split(";"),
)
def test_invalid_values_of_ignored_arguments_are_refused(call: str) -> None:
    with pytest.raises(ValueError, match=re.findall(r"(\w+)=", call)[0]):
        eval(call.strip(), {"da": da, "np": np, "x": da.arange(4)})


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(6,), (6, 4), (6, 4, 5)])
def test_xarray_finds_the_labels_of_extremes_and_fits_polynomials_with_nan(shape: tuple[int, ...]) -> None:
    xarray = pytest.importorskip("xarray")
    times = np.arange(6).astype("M8[D]").astype("M8[ns]")
    known = xarray.DataArray(np.random.default_rng(0).random(shape), {"t": times}, list("tyx"[: len(shape)]))
    for _ in range(2):
        lazy = known.chunk(t=2, chunked_array_type="coterie")
        xarray.testing.assert_equal(lazy.idxmax("t").compute(), known.idxmax("t"))
        xarray.testing.assert_equal(lazy.idxmin("t", skipna=False).compute(), known.idxmin("t", skipna=False))
        xarray.testing.assert_allclose(lazy.polyfit("t", 1).compute(), known.polyfit("t", 1))
        assert isinstance(lazy.argmax("t").data, da.Array)
        known.data.flat[3] = np.nan
