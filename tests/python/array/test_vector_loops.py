"""Elementwise functions run inside the fused loop, with NumPy's results or within two units in the last place."""

import itertools
import os
import pickle
import platform
import re
import subprocess
import sys
import warnings
from pathlib import Path

import numpy as np
import pytest

import coterie.array as da

UFUNCS = sorted(
    {
        one.__name__
        for one in vars(np).values()
        if isinstance(one, np.ufunc) and one.nout == 1 and one.signature is None
    }
)
# For these, Coterie has loops of its own that may round differently.
APPROXIMATED = ["sin", "cos", "exp", "log", "log1p", "log10", "tanh"]
SPECIAL = [0.0, -0.0, 1.0, -1.0, np.inf, -np.inf, np.nan]


def samples(dtype, count, seed=0):
    random = np.random.default_rng(seed)
    kind = np.dtype(dtype).kind
    if kind in "iu":
        return random.integers(-70, 70, count).astype(dtype)
    values = random.normal(0, 2, count) + (1j * random.normal(size=count) if kind == "c" else 0)
    return values.astype(dtype)


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8", "c8", "c16", "i1", "u2", "i4", "i8", "u8"])
@np.errstate(all="ignore")
def test_each_ufunc_is_fused_and_gives_numpys_results(dtype):
    code = np.dtype(dtype).char
    others = [*APPROXIMATED, "hypot", "logaddexp"] if code in "fd" else ["absolute"] if code == "D" else []
    for name in UFUNCS:
        ufunc = getattr(np, name)
        has_loop = any(one.startswith(code * ufunc.nin + "->") for one in ufunc.types)
        may_raise = name == "power" and np.dtype(dtype).kind in "iu"
        if not has_loop or may_raise or name in others or name.startswith("logical"):
            continue
        operands = [samples(dtype, 1100, seed) for seed in range(ufunc.nin)]
        lazy = ufunc(*map(da.asarray, operands))
        assert lazy.explain().startswith("1. reads memory of"), name
        np.testing.assert_array_equal(lazy.compute(), ufunc(*operands), name, strict=True)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("name", APPROXIMATED)
@np.errstate(all="ignore")
def test_functions_are_within_two_units_and_keep_special_values(name, dtype):
    if np.finfo(np.longdouble).eps >= np.finfo(dtype).eps:
        pytest.skip("this platform has no wider float to compare with")
    function = getattr(np, name)
    any_bits = np.frombuffer(np.random.default_rng(0).bytes(40_000), dtype)
    scaled = [samples(dtype, 5000) * scale for scale in (1e-7, 0.2, 1, 50, 400, 3e4, 1e6, 4e8)]
    x = np.concatenate([*scaled, abs(scaled[2]), np.arange(5000) * np.pi / 2, any_bits, SPECIAL], dtype=dtype)
    actual = function(da.asarray(x)).compute()
    exact = function(x.astype(np.longdouble))
    rounded = exact.astype(dtype)
    is_right = (actual == rounded) | (abs(actual - exact) <= 2 * np.spacing(abs(rounded)))
    if name not in ("sin", "cos", "exp", "log"):
        is_right |= actual == function(x)
    is_right &= np.signbit(actual) == np.signbit(rounded)
    assert x[~np.where(np.isnan(exact), np.isnan(actual), is_right)].tolist() == []


@pytest.mark.parametrize("name", ["exp", "log1p"])
@np.errstate(all="ignore")
def test_a_special_value_does_not_change_the_results_of_its_neighbors(name):
    function = getattr(np, name)
    x = np.concatenate([np.geomspace(1e-20, 708, 500), -np.geomspace(1e-20, 1 - 1e-16, 500)])
    usual = function(da.asarray(x)).compute()
    for at, special in itertools.product([0, 999], [*SPECIAL, -1, 709.5, -720]):
        mixed = function(da.asarray(np.where(np.arange(1000) == at, special, x))).compute()
        np.testing.assert_allclose(mixed[at], function(special), rtol=1e-9)
        np.testing.assert_array_equal(np.delete(mixed, at), np.delete(usual, at))


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@np.errstate(all="ignore")
def test_half_precision_is_converted_as_by_numpy(dtype):
    halves = np.arange(1 << 16, dtype="u2").view("f2")
    exact = halves.astype(dtype)
    ties = np.append((exact[:-1] + exact[1:]) / 2, np.array(65520, dtype))
    any_bits = np.frombuffer(np.random.default_rng(0).bytes(40_000), dtype)
    wide = np.concatenate([exact, ties, np.nextafter(ties, 0), np.nextafter(ties, np.inf), any_bits])
    integers = np.arange(-70_000, 70_000)
    for x, target in (halves, dtype), (wide, "f2"), (integers, "f2"), (integers > 0, "f2"):
        lazy = da.asarray(x).astype(target)
        assert lazy.explain().startswith("1. reads memory of")
        actual, expected = lazy.compute(), x.astype(target)
        np.testing.assert_array_equal(actual, expected, strict=True)
        np.testing.assert_array_equal(np.signbit(actual), np.signbit(expected))


@pytest.mark.parametrize("dtype", ["i8", "f4", "f8"])
def test_an_overflow_of_half_precision_raises_on_request(dtype):
    x = da.asarray(np.array([3, 70_000], dtype))
    with np.errstate(over="raise"):
        assert (x[:1].astype("f2").astype("f8") * 2).compute() == 6
        with pytest.raises(FloatingPointError, match="overflow"):
            x.astype("f2").compute()


def pairs(dtype):
    """Return pairs of operands: of all sizes, special ones, near multiples, and logarithms of sums near 1."""
    limits = np.finfo(dtype)
    random = np.random.default_rng(0)
    edges = [limits.max, limits.tiny, limits.smallest_subnormal, 1 / limits.eps, 2 / limits.eps]
    edges += [0.1, 3, 87, 104, 110, 708, 709, 745, 746, 747]
    x, y, p = samples(dtype, 3000), samples(dtype, 3000, 1), random.random(3000)
    multiples = y * np.rint(x * 1000)
    groups = [
        np.reshape(np.meshgrid(*[[*SPECIAL, *edges, *np.negative(edges)]] * 2), (2, -1)),
        np.frombuffer(random.bytes(48_000), dtype).reshape(2, -1),
        *[(x * scale, y) for scale in (1e-7, 1, 20, 400, 1 / limits.eps)],
        *[(x * 20, y * scale) for scale in (0, 1e-12, 1e-4)],
        *[(np.nextafter(multiples, toward), y) for toward in (-np.inf, multiples, np.inf)],
        *[(np.log(p), np.log1p(-p) + y * scale) for scale in (0, 1e-4, 0.1)],
    ]
    return np.concatenate(groups, axis=1, dtype=dtype)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("name", ["logaddexp", "hypot", "fmod", "remainder", "floor_divide"])
@np.errstate(all="ignore")
def test_functions_of_two_floats_equal_numpys_or_are_within_two_units(name, dtype):
    function = getattr(np, name)
    x, y = pairs(dtype)
    actual, wanted = function(da.asarray(x), y).compute(), function(x, y)
    is_right = actual == wanted
    if name in ("logaddexp", "hypot"):
        if np.finfo(np.longdouble).eps >= np.finfo(dtype).eps:
            pytest.skip("this platform has no wider float to compare with")
        exact = function(x.astype(np.longdouble), y)
        is_right |= abs(actual - exact) <= 2 * np.spacing(abs(exact.astype(dtype)))
    is_right &= np.signbit(actual) == np.signbit(wanted)
    if name == "logaddexp" and sys.platform == "win32":
        # Where the terms cancel, both use one formula, but MinGW's C library rounds unlike Microsoft's.
        term = abs(np.maximum(x, y))
        is_right |= (abs(wanted) < term / 2) & (abs(actual - wanted) <= 2 * np.spacing(term))
    is_wrong = ~np.where(np.isnan(wanted), np.isnan(actual), is_right)
    assert list(zip(x[is_wrong], y[is_wrong], strict=True)) == []


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("name", ["logaddexp", "hypot", "remainder"])
@np.errstate(all="ignore")
def test_a_result_of_two_floats_depends_on_neither_its_position_nor_on_scalars(name, dtype):
    function = getattr(da, name)
    x = np.random.default_rng(0).permutation(pairs(dtype)[0])[:300]
    y = np.full_like(x, -0.7)
    forward, backward = da.compute(function(da.asarray(x), y), function(y, da.asarray(x)))
    for count in (1, 7, 17, 63, 64, 65, 129, 299):
        part = da.asarray(x[-count:])
        np.testing.assert_array_equal(function(part, y[0]), forward[-count:])
        np.testing.assert_array_equal(function(y[0], part), backward[-count:])


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("name", [*APPROXIMATED, "tan", "cbrt", "arcsinh"])
def test_a_result_depends_on_neither_its_neighbors_nor_the_strides(name, dtype):
    function = getattr(da, name)
    x = abs(samples(dtype, 600))
    wanted = function(da.asarray(x)).compute()
    among_special = np.concatenate([x, SPECIAL, [1e6, 1e20]], dtype=dtype)
    np.testing.assert_array_equal(function(da.asarray(among_special)).compute()[:600], wanted)
    np.testing.assert_array_equal(function(da.asarray(x)[::-1]), wanted[::-1])
    np.testing.assert_array_equal(function(da.from_array(x[:30], 1).map_blocks(np.copy)), wanted[:30])


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_chunks_do_not_decide_whether_an_exponent_is_a_scalar(dtype):
    bases = np.concatenate([abs(samples(dtype, 300)), SPECIAL], dtype=dtype)
    exponents = np.array([[2], [0.5], [-1], [1], [0], [2.2], [3]], dtype)
    together = da.power(da.asarray(bases), exponents).compute()
    by_rows = da.power(da.asarray(bases), da.from_array(exponents, 1).map_blocks(np.copy)).compute()
    np.testing.assert_array_equal(by_rows, together)
    np.testing.assert_array_equal(together[0], bases * bases)
    np.testing.assert_array_equal(together[1, :300], np.sqrt(bases[:300]))
    np.testing.assert_array_equal(together[1, 300:], [0, 0, 1, np.nan, np.inf, np.inf, np.nan])
    np.testing.assert_array_equal(together[5, :300], bases[:300] ** 2.2)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@np.errstate(all="ignore")
def test_hypotenuses_overflow_only_if_they_must(dtype):
    limits = np.finfo(dtype)
    sides = np.array([*SPECIAL, limits.max, limits.max / 2, limits.tiny, *samples(dtype, 40)], dtype)
    np.testing.assert_allclose(
        da.hypot(da.asarray(sides)[:, None], sides), np.hypot(sides[:, None], sides), limits.eps
    )


@pytest.mark.parametrize("settings", [{}, {"nan": np.inf, "posinf": -np.inf, "neginf": 3}])
def test_replacing_special_values_is_fused(settings):
    x = np.array(SPECIAL, "f4")
    lazy = da.nan_to_num(x, **settings)
    assert lazy.explain().startswith("1. reads memory of")
    np.testing.assert_array_equal(lazy.compute(), np.nan_to_num(x, **settings), strict=True)


def test_floating_point_errors_stay_silent():
    x = da.asarray([-2.0, 0.0, 1e300])
    with warnings.catch_warnings(action="error"):
        sines, powers, quotients = da.compute(da.arcsin(x), x**2.2, da.arange(3) // 0)
        assert np.add(1.0, 1.0) == 2  # NumPy does not take the errors for its own
    np.testing.assert_array_equal(
        [sines, powers, quotients], [[np.nan, 0, np.nan], [np.nan, 0, np.inf], [0, 0, 0]]
    )


def test_a_negative_power_of_integers_raises():
    with pytest.raises(ValueError, match="negative integer powers"):
        (da.arange(3) ** da.asarray([1, -1, 1])).compute()


def test_an_expression_with_numpys_loops_can_be_pickled():
    x = samples("c8", 10)
    lazy = da.arcsinh(abs(da.exp(da.asarray(x))))
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(lazy)), np.arcsinh(abs(np.exp(x))))


@pytest.mark.parametrize("to", ["i1", "i2", "i4", "i8", "u1", "u2"])
@np.errstate(invalid="ignore")
def test_nan_becomes_the_integer_that_numpy_gives_on_this_cpu(to):
    for x in (np.full(64, np.nan, "f4"), np.full(64, np.nan)):
        np.testing.assert_array_equal(da.asarray(x).astype(to), x.astype(to))


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() not in ("x86_64", "AMD64"), reason="only x86-64 has AVX-512")
@pytest.mark.parametrize("disabled", ["512|X86_V4", "AVX|FMA3|X86_V[34]"], ids=["AVX2", "baseline"])
def test_all_of_this_and_random_programs_hold_for_narrower_vectors(disabled):
    features = np.show_config("dicts")["SIMD Extensions"].get("found", [])
    names = " ".join(name for name in features if re.search(disabled, name))
    if not names:
        pytest.skip("the other tests already use these vectors")
    files = [__file__, Path(__file__).with_name("test_random_programs.py")]
    environment = {**os.environ, "NPY_DISABLE_CPU_FEATURES": names}
    subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-m", "not slow", *files], env=environment, check=True
    )
