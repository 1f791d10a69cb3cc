"""Fourier transforms, linear algebra, statistics, files, and arrays and functions of Dask."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import dask
import dask.array
import numpy as np
import pytest
import scipy.fft
import scipy.stats
import zarr

import coterie.array as da
from coterie.array import image, standard, stats
from coterie.array._core import calls

RNG = np.random.default_rng(5)
A = RNG.normal(size=(12, 9))
S = A[:9] @ A[:9].T + np.eye(9)
V = RNG.normal(size=30)
C = A + 1j * A[::-1]

SAME = """
fft.fft(a) ; fft.fft(v, 40) ; fft.fft(v, 7) ; fft.ifft(c, axis=0) ; fft.rfft(a, axis=0) ; fft.irfft(c) ; fft.irfft(c, 9) ; fft.hfft(c) ; fft.ihfft(v) ; fft.fft(v, norm="ortho")
fft.fft2(a) ; fft.ifft2(c) ; fft.rfft2(a) ; fft.irfft2(c) ; fft.fftn(a) ; fft.fftn(a, (5, 20), (0, 1)) ; fft.ifftn(c, axes=(1, 0)) ; fft.rfftn(a) ; fft.irfftn(c) ; fft.irfftn(c, (12, 5), (0, 1))
fft.fftfreq(9) ; fft.fftfreq(10, 0.1) ; fft.rfftfreq(9) ; fft.rfftfreq(10, 2) ; fft.fftshift(a) ; fft.fftshift(v) ; fft.ifftshift(a, 1) ; fft.ifftshift(a) ; fft.fft(a.astype("f4"))
linalg.inv(s) ; linalg.solve(s, v[:9]) ; linalg.solve(s, a[:9]) ; linalg.det(s) ; linalg.slogdet(s)[1] ; linalg.pinv(a) ; linalg.eigh(s)[0] ; linalg.svd(a)[1] ; linalg.svd(a.T)[1] ; linalg.svd(c)[1]
linalg.norm(a) ; linalg.norm(c) ; linalg.norm(v, 1) ; linalg.norm(v, 3) ; linalg.norm(v, np.inf) ; linalg.norm(v, -np.inf) ; linalg.norm(v, 0) ; linalg.norm(a, axis=0) ; linalg.norm(a, 2, axis=1, keepdims=True)
linalg.norm(a, 1) ; linalg.norm(a, -1) ; linalg.norm(a, np.inf) ; linalg.norm(a, -np.inf) ; linalg.norm(a, 2) ; linalg.norm(a, -2) ; linalg.norm(a, "nuc") ; linalg.norm(a, "fro", keepdims=True) ; linalg.norm(a, 1, keepdims=True)
tril_indices(4, 1, 5)[1] ; triu_indices(4)[0] ; tril_indices_from(a)[0] ; triu_indices_from(a, 2)[1] ; unravel_index([3, 40], (9, 5))[1] ; ravel_multi_index(([1, 2], [3, 4]), (9, 5))
linalg.trace(a, offset=1) ; linalg.matrix_power(s, 5) ; linalg.matrix_power(s, -2) ; linalg.matrix_power(s, 0) ; linalg.cross(a[:, :3], a[:, 3:6]) ; linalg.cross(a[:3], a[3:6], axis=0)
linalg.matrix_rank(a) ; linalg.eigvalsh(s) ; linalg.svdvals(a) ; linalg.diagonal(a, offset=1) ; linalg.matrix_norm(a) ; linalg.vector_norm(a, ord=1) ; linalg.vector_norm(a, axis=(0, 1), keepdims=True)
sort(a) ; sort(a, axis=0) ; argsort(v) ; argsort(a, axis=0) ; take_along_axis(a, np.argsort(A, 0), axis=0) ; vecdot(c, c) ; vecdot(a, a, axis=0) ; matrix_transpose(a) ; unstack(a, axis=1)[3]
cumulative_sum(a, axis=0, include_initial=True) ; cumulative_prod(v) ; unique_all(v).indices ; unique_values(a) ; concat([a, a], axis=1) ; atan2(a, a) ; pow(abs(a), 2) ; permute_dims(a, (1, 0))
fix(a * 3) ; i0(a) ; sinc(a) ; isreal(c) ; iscomplex(c) ; isneginf(1 / (a * 0)) ; isposinf(v)
"""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:divide by zero")
@pytest.mark.parametrize("row", [one.strip() for one in SAME.replace("\n", ";").split(";") if one.strip()])
def test_an_expression_matches_numpy(row: str) -> None:
    arrays = {"a": A, "s": S, "v": V, "c": C}
    wanted = eval(f"np.{row}", {"np": np, "A": A, **arrays})
    ours = {name: da.from_array(one, chunks=4) for name, one in arrays.items()}
    actual = eval(f"da.{row}", {"da": da, "np": np, "A": A, **ours})
    assert isinstance(actual, da.Array)
    assert actual.shape == np.shape(wanted) or np.isnan(actual.size)
    assert actual.dtype == wanted.dtype
    np.testing.assert_allclose(actual.compute(), wanted, rtol=1e-4 if "f4" in row else 1e-9, atol=1e-9)


def test_transforms_of_other_libraries_can_be_wrapped() -> None:
    transform = da.fft.fft_wrap(scipy.fft.rfftn)
    np.testing.assert_allclose(transform(da.from_array(A, chunks=5)).compute(), scipy.fft.rfftn(A))
    with pytest.raises(ValueError, match="unknown kind"):
        da.fft.fft_wrap(scipy.fft.dct)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(60, 5), (5, 60), (7, 7), (61, 60)])
@pytest.mark.parametrize("kind", [float, complex])
def test_factors_have_the_matrix_as_their_product(
    shape: tuple[int, int], kind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "PIECE", 50)  # so that a small matrix has several pieces
    a = RNG.normal(size=shape).astype(kind) + (1j * RNG.normal(size=shape) if kind is complex else 0)
    x = da.from_array(a, chunks=(13, 4))
    q, r = da.compute(*da.linalg.qr(x))
    least = min(shape)
    np.testing.assert_allclose(q @ r, a, atol=1e-12)
    np.testing.assert_allclose(q.conj().T @ q, np.eye(least), atol=1e-12)
    assert np.all(np.tril(r, -1) == 0)
    u, s, v = da.compute(*da.linalg.svd(x))
    np.testing.assert_allclose(u * s @ v, a, atol=1e-12)
    np.testing.assert_allclose(s, np.linalg.svd(a)[1])
    u, s, v = da.compute(*da.linalg.svd_compressed(x, least, n_power_iter=2, iterator="QR", seed=1))
    np.testing.assert_allclose(u * s @ v, a, atol=1e-9)


@pytest.mark.slow
def test_square_factorizations_and_least_squares_agree_with_scipy() -> None:
    s, a, b = (da.from_array(one, chunks=4) for one in (S, A, RNG.normal(size=(12, 2))))
    p, lower, upper = da.compute(*da.linalg.lu(s))
    np.testing.assert_allclose(p @ lower @ upper, S)
    np.testing.assert_allclose(da.linalg.cholesky(s).compute(), np.linalg.cholesky(S).T)
    actual = da.linalg.solve_triangular(da.linalg.cholesky(s, lower=True), V[:9], lower=True)
    np.testing.assert_allclose((da.linalg.cholesky(s, lower=True) @ actual).compute(), V[:9])
    for matrix in (a, a * [1, 0, 1, 1, 1, 1, 1, 1, 1]):  # also without full rank
        wanted = np.linalg.lstsq(matrix.compute(), b.compute(), rcond=None)
        x, squares, rank, values = da.compute(*da.linalg.lstsq(matrix, b))
        np.testing.assert_allclose(x, wanted[0], atol=1e-12)
        assert rank == wanted[2]
        np.testing.assert_allclose(values, wanted[3], atol=1e-12)
        np.testing.assert_allclose(squares, ((b.compute() - matrix.compute() @ x) ** 2).sum(axis=0))
    with pytest.raises(ValueError, match="square matrix"):
        da.linalg.inv(a)


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    """
    ttest_ind(a, b) ; ttest_ind(a, b, axis=1, equal_var=False) ; ttest_rel(a, b) ; ttest_1samp(a, 0.3) ; skewtest(a)
    kurtosistest(v) ; normaltest(a, axis=None) ; f_oneway(a, b, c) ; chisquare(abs(a)) ; skew(a, bias=False)
    power_divergence(abs(v), lambda_=0) ; kurtosis(a, axis=1) ; moment(a, 3) ; moment(a, order=[1, 2, 4], axis=1)
    moment(a, 2, center=1, keepdims=True) ; kurtosis(a, fisher=False, bias=False) ; skew(a * 0 + 0.1) ; skew(n)
    ttest_ind(a[:, :1], b[:9], alternative="less") ; ttest_1samp(a, b[:1], alternative="greater") ; skewtest(a[:7])
    ttest_ind(n, a, nan_policy="omit") ; ttest_rel(n, a, nan_policy="omit") ; normaltest(n, nan_policy="omit")
    f_oneway(a, b[:, :9], axis=1) ; chisquare(abs(a), abs(b), ddof=2) ; skew(v[v > 0]) ; ttest_ind(v[v > 0], v[v < 1])
    power_divergence(abs(a), abs(b), lambda_="neyman") ; power_divergence(abs(a), lambda_=-1) ; skewtest(v[v < 1])
    ttest_rel((a * 9).astype("i1"), (b * 9).astype("i1")) ; kurtosistest(a, axis=None, alternative="less")
    """.replace("\n", ";").split(";"),
)
@pytest.mark.filterwarnings("ignore")
def test_statistics_are_those_of_scipy(call: str) -> None:
    call = call.strip() or "skew(v)"
    arrays = {name: RNG.normal(size=(20, 21)) for name in "abc"} | {"v": V}
    arrays["n"] = np.where(arrays["b"] > 1, np.nan, arrays["c"])
    if "chisquare" in call or "power" in call:
        arrays = {name: one / abs(one).sum(axis=0) for name, one in arrays.items()}
    wanted = eval(f"stats.{call}", {"stats": scipy.stats, **arrays})
    lazy = {name: da.from_array(one, chunks=5) for name, one in arrays.items()}
    actual = eval(f"stats.{call}", {"stats": stats, **lazy})
    actual = actual.compute()
    if isinstance(actual, tuple):
        np.testing.assert_allclose(actual.pvalue, wanted.pvalue)
        actual, wanted = actual.statistic, wanted.statistic
    assert np.shape(actual) == np.shape(wanted)
    np.testing.assert_allclose(actual, wanted)


def test_statistics_refuse_nan_if_asked_to() -> None:
    with pytest.raises(ValueError, match="contains nan"):
        stats.skew(da.asarray([1, np.nan]), nan_policy="raise").compute()


def test_chunks_can_be_extended_and_trimmed_like_those_of_dask() -> None:
    a = np.arange(60.0).reshape(6, 10)
    for depth, boundary in [({0: 1, 1: 2}, "reflect"), ({0: 1}, "none"), ({1: 2}, {1: "periodic"})]:
        wide, theirs = (
            xp.overlap.overlap(xp.from_array(a, chunks=(3, 5)), depth, boundary) for xp in (da, dask.array)
        )
        assert wide.chunks == tuple(map(tuple, theirs.chunks))
        np.testing.assert_array_equal(wide.compute(), theirs.compute())
        np.testing.assert_array_equal(da.overlap.trim_overlap(wide, depth, boundary).compute(), a)


@pytest.mark.slow
@pytest.mark.parametrize("shards", [None, (6, 8)])
def test_no_stored_chunk_has_two_writers(shards: Any) -> None:
    """Two of them would both read it, change their part and write it, and one part would be lost."""
    a = RNG.normal(size=(20, 21))
    for chunks in [(7, 5), (1, 21), (3, 4)]:
        for region in [
            (slice(0, 20), slice(0, 21)),
            (slice(5, 25), slice(3, 24)),
            (slice(1, 41, 2), slice(21)),
        ]:
            target = zarr.create_array({}, shape=(45, 30), chunks=(3, 4), shards=shards, dtype=float)
            da.to_zarr(da.from_array(a, chunks=chunks), target, region=region)
            wanted = np.zeros((45, 30))
            wanted[region] = a
            np.testing.assert_array_equal(target[:], wanted)


def test_arrays_are_written_to_files_and_read_by_name(tmp_path: Path) -> None:
    x = da.from_array(A, chunks=5)
    x.to_zarr(tmp_path / "a.zarr")
    assert da.from_zarr(tmp_path / "a.zarr").chunks == x.chunks
    np.testing.assert_array_equal(da.from_zarr(str(tmp_path / "a.zarr"), chunks=3).compute(), A)
    with pytest.raises(Exception, match="exists"):
        x.to_zarr(tmp_path / "a.zarr")
    x[:2].to_zarr(tmp_path / "a.zarr", mode="w")
    assert da.from_zarr(tmp_path / "a.zarr").shape == (2, 9)
    with pytest.raises(ValueError, match="existing"):
        x.to_zarr(tmp_path / "b.zarr", region=(slice(2),))


@pytest.mark.requires(package="h5py")
def test_arrays_are_written_to_hdf5_files(tmp_path: Path) -> None:
    import h5py  # noqa: PLC0415 - it may be missing

    x = da.from_array(A, chunks=5)
    da.to_hdf5(tmp_path / "a.h5", {"/x": x, "/y": x.sum(axis=0)}, compression="gzip")
    x.to_hdf5(tmp_path / "a.h5", "/z", chunks=(2, 2))
    with h5py.File(tmp_path / "a.h5") as file:
        np.testing.assert_array_equal(file["x"][:], A)
        np.testing.assert_allclose(file["y"][:], A.sum(axis=0))
        assert file["z"].chunks == (2, 2)


def test_images_are_read_when_they_are_needed(tmp_path: Path) -> None:
    for number in range(4):
        np.save(tmp_path / f"{number}.npy", np.full((3, 2), number))
    read = []

    def imread(name: str) -> Any:
        read.append(name)
        return np.load(name)

    x = image.imread(str(tmp_path / "*.npy"), imread, preprocess=lambda one: one * 2.5)
    assert (x.shape, x.chunks[0], len(read)) == ((4, 3, 2), (1, 1, 1, 1), 1)
    assert x.max(axis=(1, 2)).compute().tolist() == [0, 2.5, 5, 7.5]


def test_dasks_functions_compute_our_arrays() -> None:
    x = da.from_array(A, chunks=5)
    total, nested = dask.compute(x.sum(), {"rows": [x.sum(axis=1)]})
    np.testing.assert_allclose(total, A.sum())
    np.testing.assert_allclose(nested["rows"][0], A.sum(axis=1))
    (kept,) = dask.persist(x + 1)
    assert isinstance(kept, da.Array)
    assert kept.chunks == x.chunks
    np.testing.assert_array_equal(dask.delayed(np.negative)(x).compute(), -A)
    x[0] = 0  # has another name from now on
    assert dask.compute(x)[0][0].tolist() == [0] * 9


def test_arrays_and_delayed_objects_of_dask_can_be_exchanged() -> None:
    theirs = dask.array.from_array(A, chunks=5) + 1
    ours = da.from_dask(theirs)
    assert ours.chunks == theirs.chunks
    np.testing.assert_array_equal(ours.compute(), A + 1)
    back = (ours * 2).to_dask_array()
    assert isinstance(back, dask.array.Array)
    assert back.chunks == theirs.chunks
    np.testing.assert_array_equal(back.compute(), (A + 1) * 2)
    parts = ours.to_delayed()
    assert parts.shape == ours.numblocks
    np.testing.assert_array_equal(parts[1, 0].compute(), (A + 1)[5:10, :5])
    rows = [da.from_delayed(dask.delayed(np.full)(n, 1.5), (n,), float) for n in (2, 3)]
    assert da.concatenate(rows).sum().compute() == 7.5
    assert da.from_delayed(dask.delayed(np.arange)(4), (np.nan,), int).compute().tolist() == [0, 1, 2, 3]


def test_coarsen_push_and_rechunk_do_what_they_do_in_dask() -> None:
    x, theirs = da.from_array(A, chunks=4), dask.array.from_array(A, chunks=4)
    for axes, trim in [({0: 3}, False), ({0: 2, 1: 3}, False), ({0: 5, 1: 4}, True)]:
        actual = da.coarsen(np.mean, x, axes, trim)
        np.testing.assert_allclose(
            actual.compute(), dask.array.coarsen(np.mean, theirs, axes, trim).compute()
        )
    with pytest.raises(ValueError, match="align"):
        da.coarsen(np.mean, x, {0: 5})
    gaps = np.array([np.nan, 1, np.nan, np.nan, np.nan, 5, np.nan])
    assert np.isnan(da.push(gaps, 2, 0).compute()).tolist() == [True, False, False, False, True, False, False]
    assert da.push(gaps, None, 0).compute()[1:].tolist() == [1, 1, 1, 1, 5, 5]
    assert da.rechunk(x, 3).numblocks == (4, 3)
    assert da.isnull(np.array([1, None, "a"], object)).compute().tolist() == [False, True, False]


def test_equal_arrays_are_equal_and_others_are_not() -> None:
    assert da.assert_eq(da.from_array(A, chunks=5), A + 1e-12)
    for other in (A + 1, A.astype("f4"), A[1:]):
        with pytest.raises(AssertionError):
            da.assert_eq(da.from_array(A), other)


def test_equal_elements_keep_their_order_in_both_directions() -> None:
    x = da.from_array(np.array([[2, 1, 2, 1], [5, 5, 5, 5]]), chunks=3)
    assert da.argsort(x).compute().tolist() == [[1, 3, 0, 2], [0, 1, 2, 3]]
    assert da.argsort(x, descending=True).compute().tolist() == [[0, 2, 1, 3], [0, 1, 2, 3]]
    assert da.sort(x, descending=True).compute().tolist() == [[2, 2, 1, 1], [5, 5, 5, 5]]


def test_the_array_api_standard_finds_its_namespace() -> None:
    x = da.from_array(A, chunks=5)
    xp = x.__array_namespace__(api_version="2024.12")
    assert xp is standard
    assert xp.__array_namespace_info__().default_device() == x.device == "cpu"
    np.testing.assert_array_equal(np.from_dlpack(x), A)
    np.testing.assert_array_equal(x.mT.compute(), A.T)
    with pytest.raises(ValueError, match="2011"):
        x.__array_namespace__(api_version="2011.12")


def test_functions_that_released_versions_compute_at_once_still_do() -> None:
    x = da.asarray([3.0, 1.0, 2.0])
    for actual in (np.sort(x), np.argsort(x), np.take_along_axis(x, np.array([0]), 0)):
        assert type(actual) is np.ndarray
    for actual in (*np.linalg.eigh(da.eye(2)), np.linalg.pinv(da.eye(2))):
        assert type(actual) is np.ndarray


def test_chunks_are_reshaped_one_by_one() -> None:
    x = da.from_array(np.arange(54).reshape(6, 3, 3), chunks=(3, 2, (2, 1)))
    theirs = dask.array.from_array(np.arange(54).reshape(6, 3, 3), chunks=(3, 2, (2, 1)))
    for shape in [(18, 3), (6, 9), (54,)]:
        actual, wanted = da.reshape_blockwise(x, shape), dask.array.reshape_blockwise(theirs, shape)
        assert actual.chunks == wanted.chunks
        np.testing.assert_array_equal(actual.compute(), wanted.compute())
        back = da.reshape_blockwise(actual, x.shape, x.chunks)
        np.testing.assert_array_equal(back.compute(), x.compute())
    with pytest.raises(TypeError, match="specify chunks"):
        da.reshape_blockwise(x, (2, 3, 3, 3))
    with pytest.raises(NotImplementedError, match="expanding dimensions"):
        da.reshape_blockwise(x, (3, 2, 9))


def test_python_functions_become_ufuncs() -> None:
    halves = np.frompyfunc(lambda a, b: (a // b, str(a % b)), 2, 2)
    quotient, rest = halves(da.arange(5, chunks=2), 2)
    assert (quotient.compute().tolist(), rest.compute().tolist()) == ([0, 0, 1, 1, 2], ["0", "1"] * 2 + ["0"])
    assert da.frompyfunc(hex, 1, 1)(da.arange(2)).dtype == object


def test_a_computation_is_drawn_as_its_passes(tmp_path: Path) -> None:
    x = da.from_array(A, chunks=5)
    x.std().visualize(str(tmp_path / "passes"))
    image = (tmp_path / "passes.svg").read_text()
    assert image.count("<rect") == len(x.std().explain().splitlines())
    assert "deviations" in image
    with pytest.raises(ValueError, match="svg"):
        x.visualize("passes.png")


def test_dasks_private_attributes_are_available() -> None:
    x = da.ones((4, 4), chunks=2) > 0
    x._meta = x._meta.astype(bool)
    with pytest.raises(TypeError, match="astype"):
        x._meta = np.empty(0)
    assert (x.name, 1, 1) in x.dask
    assert da.core.concatenate3([[np.ones((1, 2)), np.zeros((1, 1))], [np.ones((2, 3))]]).shape == (3, 3)


@pytest.mark.slow
def test_many_power_iterations_keep_all_singular_values() -> None:
    z = np.random.default_rng(0).normal(size=(60, 12)) * np.arange(1, 13.0) + np.arange(60)[:, None]
    z = (z - z.mean(0)) / z.std(0)
    actual = da.linalg.svd_compressed(da.from_array(z, chunks=(20, 12)), 3, n_power_iter=20, seed=0)[1]
    np.testing.assert_allclose(actual.compute(), np.linalg.svd(z, compute_uv=False)[:3])


def test_map_overlap_takes_the_array_first_as_old_programs_do() -> None:
    x = da.arange(10, chunks=5)
    for actual in (
        da.map_overlap(x, lambda block: block + 1, depth=1, boundary="periodic"),
        da.map_overlap(x, lambda block: block + 1, 1, "periodic"),
    ):
        assert actual.compute().tolist() == list(range(1, 11))


def test_a_gradient_takes_chunked_coordinates() -> None:
    values, times = np.arange(6.0) ** 2, np.array([0.0, 1, 3, 4, 8, 9])
    slopes = da.gradient(da.from_array(values, chunks=4), da.from_array(times, chunks=4))
    np.testing.assert_allclose(slopes, np.gradient(values, times))


def test_indices_and_repeats_may_be_chunked() -> None:
    values, indices = np.arange(3.0), np.array([2, 0, 1])
    x, chunked = da.from_array(values, chunks=2), da.from_array(indices, chunks=2)
    np.testing.assert_array_equal(da.delete(x, chunked[:2]), np.delete(values, indices[:2]))
    np.testing.assert_array_equal(da.insert(x, chunked, x), np.insert(values, indices, values))
    np.testing.assert_array_equal(da.repeat(x, chunked), np.repeat(values, indices))
