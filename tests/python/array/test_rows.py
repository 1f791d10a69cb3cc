"""Reductions along rows of any length, alone and in one pass with the steps that use their results."""

import warnings

import numpy as np
import pytest

import coterie.array as da

REDUCTIONS = [
    "sum", "prod", "mean", "var", "min", "max", "argmin", "argmax", "any", "cumsum",
    "nansum", "nanmean", "nanvar", "nanmin", "nanmax",
]  # fmt: skip
# These lengths lie around the limits between the engine's loops.
SHAPES = [(1100, 3), (70, 10), (70, 33)]
SLOW_SHAPES = [
    *((1500, length) for length in (2, 4, 5, 8, 15, 16, 31, 32)),
    *[(200, 1000), (70, 1024), (66, 2500), (3, 20_000), (9, 130, 6), (70, 1, 40), (40, 3, 100), (50_000, 3)],
]
each_shape = pytest.mark.parametrize(
    "shape", [*SHAPES, *(pytest.param(shape, marks=pytest.mark.slow) for shape in SLOW_SHAPES)], ids=str
)


def softmax(x):
    powers = np.exp(x - x.max(-1, keepdims=True))
    return powers / powers.sum(-1, keepdims=True)


def layer_norm(x):
    centered = x - x.mean(-1)[..., None]
    return centered / np.sqrt(x.var(-1, keepdims=True) + 0.1) * np.linspace(1, 2, x.shape[-1])


def passes(lazy):
    return sum(line[0].isdigit() for line in lazy.explain().splitlines())


def numbers(shape, dtype="f8"):
    return np.random.default_rng(0).normal(size=shape).astype(dtype)


@each_shape
@pytest.mark.parametrize("dtype", ["f4", "f8", "i1", "u4", "?"])
def test_reductions_of_rows_and_columns_equal_numpys(shape, dtype):
    random = np.random.default_rng(0)
    a = random.integers(0 if dtype == "u4" else -9, 9, shape).astype(dtype)
    if a.dtype.kind == "f":
        rows = a.reshape(-1, shape[-1])
        for special in (np.nan, np.inf, -np.inf):
            a[random.random(shape) < 0.2 / shape[-1]] = special
            rows[random.integers(len(rows))] = special
    for name in REDUCTIONS:
        function = getattr(np, name)
        values = np.sign(a) if name == "prod" and a.dtype.kind == "f" else a
        for axis, order in [(-1, "C"), (0, "C"), (-1, "F")]:
            with warnings.catch_warnings(action="ignore"):
                wanted = function(values, axis)
            actual = function(da.from_array(np.asarray(values, order=order)), axis).compute()
            np.testing.assert_allclose(
                actual, wanted, 1e-3 if dtype == "f4" else 1e-10, err_msg=name, strict=True
            )


@each_shape
@pytest.mark.parametrize("name", ["sum", "var", "max", "argmin"])
def test_a_fused_reduction_has_the_bits_of_a_separate_one(shape, name):
    a = numbers(shape)
    x = da.asarray(a)
    reduced = getattr(x, name)(-1, keepdims=True)
    assert passes(x - reduced) == 1
    np.testing.assert_array_equal(x - reduced, a - reduced.compute())
    np.testing.assert_array_equal(getattr(x * 1, name)(-1), reduced.compute()[..., 0])


@each_shape
@pytest.mark.parametrize("program", [softmax, layer_norm])
def test_a_normalization_takes_one_pass_whatever_the_chunks_and_threads(shape, program):
    a = numbers(shape, "f4")
    lazy = program(da.asarray(a))
    result = lazy.compute(threads=1)
    np.testing.assert_allclose(result, program(a), atol=1e-5, strict=True)
    from_blocks = program(da.from_array(a, (shape[0] // 3 + 1, *shape[1:])).map_blocks(np.copy))
    assert passes(lazy) == passes(from_blocks) == 1
    np.testing.assert_array_equal(from_blocks, result)
    np.testing.assert_array_equal(program(da.from_array(a, 17)).compute(threads=3), result)


@pytest.mark.parametrize("name", ["sum", "prod", "var", "max"])
def test_small_squares_are_reduced_as_in_numpy(name):
    a = numbers((5, 3, 70, 3))
    np.testing.assert_allclose(getattr(da.asarray(a), name)((1, 3)), getattr(a, name)((1, 3)))


READERS = {
    "a slice": lambda x: softmax(x)[1::2, 1:],
    "a slice and the whole": lambda x: softmax(x) + softmax(x)[:, ::-1],
    "sums of columns": lambda x: softmax(x).sum(0),
    "some sums of columns": lambda x: softmax(x).sum(0)[1:3],
    "running sums of columns": lambda x: softmax(x).cumsum(0),
    "running sums of rows": lambda x: (softmax(x).cumsum(1) > 0.5).argmax(1),
    "a product": lambda x: softmax(x) @ x[:5].T,
    "a function of NumPy's": lambda x: np.sinc(softmax(x)),
    "joined columns": lambda x: softmax(np.concatenate([x, x[:, :2] * 2], 1)),
    "joined rows": lambda x: np.concatenate([softmax(np.concatenate([x, -x])), x]),
    "a transposed array": lambda x: softmax(x.T),
    "the sums of other rows": lambda x: x - x.sum(1, keepdims=True)[::-1],
    "a bare broadcast": lambda x: np.broadcast_to(x.sum(1, keepdims=True), x.shape),
    "equal elements": lambda x: x + softmax(np.broadcast_to(x[:, :1], x.shape)) + softmax(np.ones_like(x)),
    "a function of a column": lambda x: np.arcsinh(x[:, :1]) * x + np.sin(x[:, 1:2]) - np.cos(x[:, 1:2]),
    "complex rows": lambda x: (x + 1j * x[::-1]).std(1),
    "an entropy": lambda x: -(softmax(x) * np.log(softmax(x))).sum(1),
    "centered norms": lambda x: x.std(1) - x.std(1).mean(),
    "a function of norms": lambda x: np.sinc(x.std(1)).cumsum() / len(x),
    "a log of sums": lambda x: np.log(np.exp(x - x.max(1, keepdims=True)).sum(1)) + x.max(1),
}


@pytest.mark.parametrize(
    "shape",
    [
        (70, 5),
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in [(9, 30_000), (5000, 3), (70_000, 7), (70, 1500)]
        ),
    ],
)
@pytest.mark.parametrize("reader", READERS)
def test_any_step_may_read_a_normalized_array(shape, reader):
    a = numbers(shape)
    by_rows = da.from_array(a, (shape[0] // 2, -1)).map_blocks(np.copy)
    by_columns = da.from_array(a, (-1, shape[1] // 2)).map_blocks(np.copy)
    for x in (da.asarray(a), da.from_array(np.asfortranarray(a)), by_rows, by_columns):
        np.testing.assert_allclose(READERS[reader](x), READERS[reader](a), atol=1e-9)


@pytest.mark.parametrize("shape", [(500, 3), (3400, 5), pytest.param((9000, 32), marks=pytest.mark.slow)])
def test_the_nearest_center_needs_no_table_of_distances(shape):
    def nearest(points, centers):
        return ((points[:, None] - centers) ** 2).sum(2).argmin(1)

    points = numbers(shape)
    lazy = nearest(da.asarray(points), points[:20])
    assert passes(lazy) == 1
    np.testing.assert_array_equal(lazy, nearest(points, points[:20]))


def test_an_iteration_stores_its_vectors_and_not_their_broadcasts():
    def balance(x):
        rows = columns = 0
        for _ in range(12):
            rows = rows - np.log(np.exp(x + rows + columns).sum(1, keepdims=True))
            columns = columns - np.log(np.exp(x + rows + columns).sum(0, keepdims=True))
        return rows

    lazy = balance(da.ones((3000, 3000)))
    assert "KiB, with the results" in lazy.explain()
    a = numbers((20, 20))
    np.testing.assert_allclose(balance(da.asarray(a)), balance(a))


@pytest.mark.parametrize("count", [12, 32])
def test_a_stack_along_the_rows_is_reduced_part_by_part(count):
    images = numbers((count, 256, 256), "f4")
    stack = da.stack(list(da.from_array(images)), axis=-1)
    lazy = da.nanmean(stack, axis=-1)
    assert "reduced rows" not in lazy.explain()
    np.testing.assert_allclose(lazy.compute(), images.mean(axis=0), atol=1e-6)


@pytest.mark.parametrize("length", [5, 8, 16, 17])
def test_sums_of_short_products_have_the_bits_of_the_stored_products(length):
    a, b = np.random.default_rng(0).standard_normal((2, 65_539, length))
    a[0], b[0], a[1, 2], b[2, 3] = -0.0, 1, np.nan, np.inf
    x, y = da.from_array(a), da.from_array(b)
    for terms in x * y, (x - y) ** 2, x * b[3], b[3] * x, x * y[:, :1], 3 * x, x[::-1, ::-1] * y:
        fused = -terms.sum(axis=1)
        assert "reduced rows" in fused.explain()
        assert np.array_equal(fused.compute().view("u8"), (-terms.persist().sum(axis=1).compute()).view("u8"))


@pytest.mark.parametrize("dtype", ["c8", "c16"])
@pytest.mark.parametrize("axis", [None, 0, 1])
def test_a_complex_sum_keeps_its_parts_apart_and_calls_no_function(axis, dtype):
    z = np.array([[1 + 2j, complex(3, np.inf)], [5 - 1j, 7]], dtype)
    lazy = da.from_array(z).sum(axis)
    assert "by NumPy" not in lazy.explain()
    np.testing.assert_array_equal(lazy.compute(), z.sum(axis), strict=True)
