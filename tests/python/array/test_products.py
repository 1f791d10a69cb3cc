"""Products that the engine computes itself: a matrix with a vector, and dot products along an axis."""

import numpy as np
import pytest

import coterie.array as da

# Each loop's group sizes and their neighbors, and rows that fill a tile.
WIDTHS = [1, 2, 4, 5, 7, 8, 15, 16, 20, 31, 32, 33, 70, 512, 513, 2049, 4097]
LAYOUTS = {
    "C": lambda x: x,
    "Fortran": np.asfortranarray,
    "strided": lambda x: np.repeat(x, 2, axis=-1)[..., ::2],
    "reversed": lambda x: x[::-1].copy()[::-1],
}
PRODUCTS = [
    lambda _, x, w, y: x @ w,
    lambda _, x, w, y: x.T @ y,
    lambda _, x, w, y: y @ x,
    lambda _, x, w, y: y.dot(y),
    lambda _, x, w, y: x @ w[:, None],
    lambda _, x, w, y: abs(x @ w) + y,
    lambda _, x, w, y: x.T @ (abs(x @ w) % 3 - y),
    lambda _, x, w, y: x @ (abs(y @ x) % 3),
    lambda _, x, w, y: x - (x @ w)[:, None],
    lambda xp, x, w, y: xp.broadcast_to((x @ w)[:, None], x.shape),
    lambda xp, x, w, y: x @ xp.ones_like(w) + xp.ones_like(x) @ w + xp.ones_like(x) @ xp.ones_like(w),
    lambda xp, x, w, y: xp.ones_like(y) @ x + y @ xp.ones_like(x),
    lambda xp, x, w, y: y @ xp.broadcast_to(y[:, None], x.shape),
    lambda xp, x, w, y: xp.concatenate([x, x + 1]).T @ xp.concatenate([y, y]),
    lambda xp, x, w, y: xp.einsum("ij,ij->i", x, x + 1),
    lambda xp, x, w, y: xp.einsum("ij,ij->j", x, x + 1),
    lambda xp, x, w, y: xp.einsum("ij,ji", x, x.T),
    lambda xp, x, w, y: xp.einsum("ij,j->ji", x, w),
    lambda xp, x, w, y: xp.vecdot(x, w),
]


def whole_numbers(dtype, *shape):
    """Return small numbers, whose sums are exact in any order."""
    return np.random.default_rng(sum(shape)).integers(-2, 3, shape).astype(dtype)


def regression(dtype, rows, width):
    return whole_numbers(dtype, rows, width), whole_numbers(dtype, width), whole_numbers(dtype, rows)


def check_products(arrays, lazy):
    results = [product(da, *lazy) for product in PRODUCTS]
    for product, result, together in zip(PRODUCTS, results, da.compute(*results), strict=True):
        expected = product(np, *arrays)
        np.testing.assert_array_equal(result.compute(), expected, strict=True)
        np.testing.assert_array_equal(together, expected, strict=True)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("width", WIDTHS)
@pytest.mark.slow
@pytest.mark.ci
def test_products_with_a_vector_equal_numpys(dtype, width):
    arrays = regression(dtype, 9000 // width + 3, width)
    check_products(arrays, list(map(da.asarray, arrays)))


@pytest.mark.parametrize("dtype", ["f4", "i1", "u8"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_products_take_any_layout_and_wrap_integers_as_numpy_does(layout, dtype):
    arrays = list(map(LAYOUTS[layout], regression(dtype, 700, 21)))
    check_products(arrays, list(map(da.asarray, arrays)))


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(70_001, 6), (3, 140_001)])
@pytest.mark.parametrize("is_chunked", [False, True])
def test_products_of_many_tasks_equal_numpys(shape, is_chunked):
    arrays = regression("f8", *shape)
    lazy = [da.from_array(x, chunks=50_000) for x in arrays]
    check_products(
        arrays,
        [x.map_blocks(lambda b: np.array(b.tolist()), dtype=x.dtype) for x in lazy] if is_chunked else lazy,
    )


@pytest.mark.parametrize(
    "subscripts", ["ijk,ijk->ik", "ijk,ij->ik", "ijk,j->ki", "ijk,ik->j", "ijk,i->jk", "ijk,jk->i"]
)
@pytest.mark.parametrize("shape", [(40, 5, 9), (3, 700, 17), (6, 1, 33)])
def test_einsum_sums_along_any_axes(subscripts, shape):
    x = whole_numbers("f4", *shape)
    weights = whole_numbers("f8", *(shape["ijk".index(one)] for one in subscripts.split("->")[0][4:]))
    expected = np.einsum(subscripts, x, weights)
    np.testing.assert_array_equal(da.einsum(subscripts, x, weights).compute(), expected, strict=True)


def test_infinities_and_nans_reach_only_their_own_sums():
    x, w, y = regression("f8", 300, 37)
    x[5, 36], x[7, 0], x[299, 20] = np.inf, np.nan, -np.inf
    with np.errstate(invalid="ignore"):
        np.testing.assert_array_equal((da.asarray(x) @ w).compute(), (x * w).sum(1))
        np.testing.assert_array_equal((y @ da.asarray(x)).compute(), (x * y[:, None]).sum(0))


def test_an_overflow_in_a_product_raises_if_numpy_is_told_to():
    x = da.asarray(np.full((3, 5), 1e200))
    with np.errstate(over="raise"), pytest.raises(FloatingPointError):
        (x @ x[0]).compute()


def test_long_sums_of_single_precision_stay_accurate():
    x = np.random.default_rng(0).random((100_000, 8), dtype="f4")
    exact = x.astype("f8")
    lazy = da.asarray(x)
    np.testing.assert_allclose((lazy.T @ lazy[:, 0]).compute(), exact.T @ exact[:, 0], rtol=3e-7)
    np.testing.assert_allclose(da.linalg.norm(lazy).compute(), np.linalg.norm(exact), rtol=3e-7)


def test_the_gradient_of_a_logistic_regression_reads_the_matrix_once():
    x, w, y = map(da.asarray, regression("f8", 5000, 20))
    gradient = x.T @ (1 / (1 + da.exp(-(x @ w))) - y)
    assert gradient.explain().count("reads") == 1


def test_a_computed_vector_is_not_computed_again_for_each_row():
    x, w, _ = map(da.asarray, regression("f8", 10, 50_000))
    assert "of shape [50000]" in ((x + 1) @ da.exp(w)).explain()


def test_a_costly_matrix_serves_a_loss_and_its_gradient():
    def both(xp, x, w):
        for _ in range(12):
            x = xp.sin(x)
        return abs(x @ w).sum(), x.T @ (x @ w)

    x, w, _ = regression("f8", 500, 20)
    for result, expected in zip(da.compute(*both(da, da.asarray(x), w)), both(np, x, w), strict=True):
        np.testing.assert_allclose(result, expected)


def test_a_complex_product_is_summed_in_pieces():
    z = da.ones((1_000_000, 4), dtype="c16") * (1 + 2j)
    products = da.einsum("ij,ik->jk", z, z.conj())
    assert "whole arrays" not in products.explain()
    np.testing.assert_array_equal(products.compute(), np.full((4, 4), 5e6 + 0j), strict=True)


def test_einsum_refuses_a_cast_that_its_rule_forbids():
    with pytest.raises(TypeError, match="according to the rule 'no'"):
        da.einsum("i,i", da.ones(3, dtype="f4"), da.ones(3), casting="no")


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("width", [63, 64])
@pytest.mark.slow
@pytest.mark.ci
def test_a_large_product_is_the_same_alone_and_beside_other_results(layout, width):
    x, w, y = regression("f4", 9000, width)
    lazy = da.asarray(LAYOUTS[layout](x))
    for product, expected in [(lazy @ w, x @ w), (y @ lazy, y @ x), (da.dot(lazy.T, y), y @ x)]:
        for result in (product.compute(), product.persist().compute(), da.compute(product, lazy.max())[0]):
            np.testing.assert_array_equal(result, expected, strict=True)


def test_a_large_product_sees_changes_of_itself_but_not_of_its_operands():
    x, w = da.asarray(np.ones((9000, 64))), np.ones(64)
    product = x @ w
    x += 1
    w += 1
    assert (product.compute() == 64).all()
    product[0] = 0
    product += 1
    assert product.compute().sum() == 8999 * 64 + 9000


def test_a_large_product_is_fused_only_if_another_step_follows():
    product = da.asarray(np.ones((9000, 64))) @ np.ones(64)
    assert "matmul" in product.explain()
    assert "matmul" not in da.exp(product).explain()


@pytest.mark.parametrize("width", [3, 8, 9])
def test_many_short_rows_of_float32_are_weighted(width):
    x, w, y = regression("f4", 200_000, width)
    lazy = da.asarray(x.astype("i2")).astype("f4")
    np.testing.assert_array_equal((lazy @ w - y).compute(), x @ w - y, strict=True)


@pytest.mark.parametrize("dtype", ["bool", "uint8", "float16"])
def test_einsum_sums_an_axis_of_one_operand_in_the_dtype_of_the_result(dtype: str) -> None:
    counts, weights = np.full((20, 30), 201).astype(dtype), np.ones((20, 3))
    found = da.einsum("ij,kl->ik", da.from_array(counts), da.from_array(weights))
    np.testing.assert_array_equal(found.compute(), np.einsum("ij,kl->ik", counts, weights))


def test_norms_and_weighted_sums_of_tall_float32_columns_keep_their_digits() -> None:
    values = np.full((100_000, 2), 0.1, np.float32)
    x, squares = da.from_array(values), (values.astype(float) ** 2).sum(0)
    np.testing.assert_allclose(da.linalg.norm(x, axis=0).compute(), np.sqrt(squares), rtol=3e-7)
    np.testing.assert_allclose(da.linalg.norm(x.T, axis=1).compute(), np.sqrt(squares), rtol=3e-7)
    np.testing.assert_allclose(da.einsum("ij,ij->j", abs(x), x).compute(), squares, rtol=3e-7)
