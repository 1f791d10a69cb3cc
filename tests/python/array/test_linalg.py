"""Factorizations of tall matrices, of several matrices at once, and of matrices of unknown length."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import coterie.array as da
from coterie.array import linalg
from coterie.array._core import calls
from coterie.array._routines import factors
from support.programs import output_of

RANDOM = np.random.default_rng(0)
MANY = RANDOM.normal(size=(2, 3, 4, 4)) + 5 * np.eye(4)
SYMMETRIC = MANY + MANY.swapaxes(-1, -2)


@pytest.mark.parametrize("name", ["inv", "pinv", "det", "slogdet", "qr", "eigh", "cholesky", "svdvals"])
def test_functions_take_many_matrices_at_once_as_numpy_does(name: str) -> None:
    settings: dict[str, Any] = {"lower": True} if name == "cholesky" else {}
    actual = getattr(da.linalg, name)(da.from_array(SYMMETRIC, (1, 2, 4, 3)), **settings)
    known = getattr(np.linalg, name)(SYMMETRIC)
    for mine, other in zip(
        *((one if isinstance(one, tuple) else (one,)) for one in (actual, known)), strict=True
    ):
        assert mine.shape == other.shape
        np.testing.assert_allclose(mine, other, atol=1e-12)


def test_many_wide_matrices_are_the_products_of_their_singular_vectors() -> None:
    x = da.from_array(MANY[..., :3, :], 2)
    u, s, v = da.linalg.svd(x)
    np.testing.assert_allclose((u * s[..., None, :]) @ v, x, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("count", [7, 40_000])
def test_a_matrix_of_the_rows_that_a_mask_selects_is_factorized(count: int) -> None:
    values = RANDOM.normal(size=(count, 5))
    x = da.from_array(values, 1000)
    chosen = x[x[:, 0] > 0]
    q, r = da.linalg.qr(chosen)
    np.testing.assert_allclose(q @ r, values[values[:, 0] > 0], atol=1e-10)
    known = np.linalg.svd(values[values[:, 0] > 0], compute_uv=False)
    np.testing.assert_allclose(da.linalg.svd(chosen)[1], known)


@pytest.mark.parametrize(
    "call",
    """
    solve(a, a[0, :, :, :2]) ; solve(a[0, 0], a) ; solve(a, a[0, 0, 0]) ; inv(a[:0]) ; det(a[..., :0, :0])
    matrix_rank(a[..., [0, 1, 1], :]) ; pinv(a[..., [0, 1, 1], :]) ; pinv(a, rtol=0.7) ; eigvalsh(a)
    matrix_rank(a, rtol=np.full((2, 3), 0.7)) ; qr(a[..., :2], mode="complete").Q ; slogdet(a).logabsdet
    norm(a, 2, (3, 1)) ; norm(a, "nuc", (0, 2), True) ; matrix_norm(a, ord=-2) ; norm(a[:0], np.inf, 0)
    vector_norm(a[:0], axis=(1, 2)) ; norm(a.astype("f4"), np.float64(3), 0).astype("f4")
    """.strip()
    .replace("\n    ", " ; ")
    .split(" ; "),
)
def test_arguments_for_many_matrices_mean_what_they_mean_in_numpy(call: str) -> None:
    actual = eval(f"da.linalg.{call}", {"da": da, "np": np, "a": da.from_array(MANY, 2)})
    da.assert_eq(actual, eval(f"np.linalg.{call}", {"np": np, "a": MANY}))


@pytest.mark.parametrize("shape", [(5, 3), (3, 5)])
def test_square_singular_vectors_have_the_signs_that_were_asked_for(shape: tuple[int, int]) -> None:
    x = RANDOM.normal(size=(8, *shape))
    u, s, v = da.compute(*da.linalg.svd(x, full_matrices=True))
    assert (v.sum(axis=-1) >= 0).all()
    np.testing.assert_allclose((u[..., :3] * s[..., None, :]) @ v[..., :3, :], x)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f4", "f8", "c16", "i8"])
def test_large_matrices_are_factorized_in_a_copy(dtype: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", 10)
    a = (RANDOM.normal(size=(7, 7, 2)) @ [9, 9j if dtype == "c16" else 0]).astype(dtype)
    positive = np.asfortranarray(a @ a.conj().T + 50 * np.eye(7, dtype=dtype))
    given = a.copy(), positive.copy()
    x, y = da.from_array(a, 3), da.from_array(positive, 3)
    p, lower, upper = da.linalg.lu(x)
    factor = da.linalg.cholesky(y, lower=True)
    for actual, wanted in [
        (p @ da.tril(lower) @ da.triu(upper), a),
        (factor @ factor.conj().T, positive),
        (x @ da.linalg.inv(x), np.eye(7)),
        (x @ da.linalg.solve(x, y[:, :2]), positive[:, :2]),
        (y @ da.linalg.solve(y, x[0], assume_a="pos"), a[0]),
        (da.triu(y) @ da.linalg.solve_triangular(y, x), a),
        (da.tril(y) @ da.linalg.solve_triangular(y, x[0], lower=True), a[0]),
    ]:
        np.testing.assert_allclose(actual, wanted, atol=1e-2 if dtype == "f4" else 1e-9)
    np.testing.assert_array_equal((a, positive), given)
    for function in (da.linalg.inv, da.linalg.cholesky):
        with pytest.raises(np.linalg.LinAlgError):
            function(x * 0).compute()


def tall(condition: float = 1, dtype: str = "f8") -> Any:
    """Return a matrix with this condition number, whose last piece has fewer rows than columns."""
    random = np.random.default_rng(1)
    parts = [1, 1j if np.dtype(dtype).kind == "c" else 0]
    u, v = (np.linalg.qr(random.normal(size=(rows, 8, 2)) @ parts)[0] for rows in (1283, 8))
    return (u * np.geomspace(1, 1 / condition, 8) @ v).astype(dtype)


TALL = {
    **{f"condition {one:g}": tall(one) for one in (1, 50, 300, 1e4, 1e8, 1e12, 1e17)},
    **{f"{kind}, condition {one:g}": tall(one, kind) for kind in ("f4", "c8", "c16") for one in (50, 1e5)},
    **{f"scaled by {one:g}": tall(50) * one for one in (1e-300, 1e-158, 1e-120, 1e150, 1e300)},
    "columns of different scales": tall(50) * np.geomspace(1e-40, 1e40, 8),
    "equal columns": tall()[:, [0, 1, 2, 3, 0, 4, 5, 1]],
    "a column of zeros": tall() * (np.arange(8) != 3),
    "zeros": tall() * 0,
    "some pieces without full rank": tall() * (np.arange(1283)[:, None] > 100 * np.arange(8)),
    "columns in memory": np.asfortranarray(tall(50)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TALL)
def test_factors_of_a_tall_matrix_are_accurate_at_any_condition(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(linalg, "_PIECE", 1024)
    a = TALL[name]
    x = da.from_array(a, (300, 3))
    q, r, u, s, v = da.compute(*linalg.qr(x), *linalg.svd(x))
    assert (q.dtype, r.dtype, u.dtype, s.dtype) == (a.dtype, a.dtype, a.dtype, a.real.dtype)
    error = 30 * np.finfo(a.dtype).eps
    np.testing.assert_array_equal(r, np.triu(r))
    assert (abs(q @ r - a) <= error * abs(a).max(axis=0)).all()
    for vectors in (q, u):
        assert abs(vectors.conj().T @ vectors - np.eye(8)).max() <= error
    assert abs(u * s @ v - a).max() <= error * s[0]
    assert abs(s - np.linalg.svdvals(a)).max() <= error * s[0]


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_non_finite_element_affects_the_same_columns_of_r_as_in_numpy(
    value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(linalg, "_PIECE", 1024)
    a = tall()
    a[700, 5] = value
    r, wanted = linalg.qr(a).R.compute(), np.linalg.qr(a, mode="r")
    np.testing.assert_allclose(abs(r[:, :5]), abs(wanted[:, :5]), atol=1e-14)
    np.testing.assert_array_equal(np.isfinite(r).all(axis=0), np.isfinite(wanted).all(axis=0))
    with pytest.raises(np.linalg.LinAlgError):
        linalg.svdvals(a).compute()


@pytest.mark.parametrize("dtype", ["f8", "c16"])
def test_only_well_conditioned_pieces_are_factorized_by_products(dtype: str) -> None:
    assert factors._cholesky_twice(tall(50, dtype)) is not None
    assert factors._cholesky_twice(tall(1e4, dtype)) is None


def test_a_long_wide_matrix_is_factorized_piece_by_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", 10)
    a = RANDOM.normal(size=(3, 40))
    for actual, wanted in zip(da.linalg.qr(a), np.linalg.qr(a), strict=True):
        da.assert_eq(actual, wanted)


@pytest.mark.slow
def test_the_stack_of_a_thread_suffices_for_the_parallel_routines_of_openblas() -> None:
    program = "import coterie.array as da; da.linalg.inv(da.eye(500)).compute()"
    output_of("-c", program, env={"OPENBLAS_NUM_THREADS": "2"})


def test_lazy_results_of_numpys_linalg_convert_as_numpys_own() -> None:
    x = da.from_array(np.eye(2) * 2, chunks=1)
    assert round(np.linalg.norm(x), 2) == 2.83
    assert np.linalg.norm(x, 1).item() == 2
    assert np.linalg.inv(x).tolist() == [[0.5, 0], [0, 0.5]]


def test_the_pieces_of_a_tall_matrix_are_shared_among_many_tasks() -> None:
    assert "in 16 tasks" in linalg.svdvals(da.ones((160_000, 50))).explain()
