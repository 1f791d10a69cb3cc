"""Statistical tests and moments, with the meaning that :mod:`scipy.stats` gives them. They need SciPy.

All statistics are computed from sums, so the arrays are read piece by piece. With ``nan_policy="omit"``, nan elements
are left out; with ``"raise"``, they cause an error. `alternative` is ``"two-sided"``, ``"less"`` or ``"greater"``.

Examples
--------
>>> x = da.arange(20.0, chunks=5)
>>> da.stats.ttest_1samp(x, 9.5).compute()
TestResult(statistic=np.float64(0.0), pvalue=np.float64(1.0))
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from scipy import special  # type: ignore[import-untyped]

from coterie.array._core.base import Array
from coterie.array._core.calls import unmasked
from coterie.array._core.types import ArrayLike, Axes, DType
from coterie.array._routines import elementwise, reductions
from coterie.array._routines.arguments import axes_of
from coterie.array._routines.elementwise import asarray, where
from coterie.array._routines.shapes import broadcast_arrays, stack
from coterie.array._runtime import running

__all__ = [
    "TestResult", "chisquare", "f_oneway", "kurtosis", "kurtosistest", "moment", "normaltest",
    "power_divergence", "skew", "skewtest", "ttest_1samp", "ttest_ind", "ttest_rel",
]  # fmt: skip


def __dir__() -> list[str]:
    return __all__


class TestResult(NamedTuple):
    """The result of a test, which is lazy until it is computed.

    >>> statistic, pvalue = da.stats.ttest_1samp(da.arange(3.0), 1)
    >>> pvalue.compute()
    np.float64(1.0)
    """

    statistic: Any
    pvalue: Any

    def compute(self, **settings: Any) -> TestResult:
        """Compute both arrays together; see :func:`coterie.array.compute`."""
        return TestResult(*running.compute(*self, **settings))


class _Sample:
    """The observations along an axis. Statistics are computed in double precision, and keep that axis with length 1."""

    def __init__(self, a: ArrayLike, axis: Axes, nan_policy: str, keepdims: bool) -> None:
        if nan_policy not in ("propagate", "omit", "raise"):
            raise ValueError(f"nan_policy must be 'propagate', 'omit' or 'raise', not {nan_policy!r}")
        a = unmasked(asarray(a))
        self.dtype: DType = a.dtype if a.dtype.kind == "f" else np.dtype(float)
        # Axes count from the end, so that they stay the same when a result is broadcast.
        self.axes = tuple(one - a.ndim for one in axes_of(axis, a.ndim))
        self._keepdims = keepdims
        self.x = a.astype(float, casting="same_kind")
        if nan_policy == "raise":
            self.x = reductions.checked(self.x, self.x == self.x, "The input contains nan values")
        # Only nan differs from itself.
        self._kept = self.x == self.x if nan_policy == "omit" else True
        self.count = self.sum(np.ones_like(self.x))
        self.mean = self.sum(self.x) / self.count

    def sum(self, terms: ArrayLike) -> Array:
        return reductions.sum(terms, self.axes, keepdims=True, where=self._kept)

    def moment(self, order: int, center: Any = None) -> Array:
        return self.sum((self.x - (self.mean if center is None else center)) ** order) / self.count

    def standardized(self, order: int) -> Array:
        """Return a moment in units of the standard deviation, or nan if the deviation is within rounding error."""
        spread = self.moment(2)
        is_constant = spread <= (np.finfo(self.dtype).eps * self.mean) ** 2
        return where(is_constant, np.nan, self.moment(order) / spread ** (order / 2))

    def result(self, statistic: Array, *others: _Sample) -> Array:
        """Give a statistic the dtype and the axes that the caller expects."""
        statistic = statistic.astype(np.result_type(self.dtype, *(one.dtype for one in others)))
        return statistic if self._keepdims else statistic.squeeze(self.axes)

    def test(self, statistic: Array, pvalue: Array, *others: _Sample) -> TestResult:
        return TestResult(self.result(statistic, *others), self.result(pvalue, *others))


def _pvalue(statistic: Array, cdf: Callable[[Array], Array], alternative: str) -> Array:
    """Return the p-value of a statistic whose distribution is symmetric and has the CDF `cdf`."""
    if alternative == "two-sided":
        return 2 * cdf(-abs(statistic))
    if alternative not in ("less", "greater"):
        raise ValueError(f"alternative must be 'two-sided', 'less' or 'greater', not {alternative!r}")
    return cdf(statistic if alternative == "less" else -statistic)


def _samples(samples: Sequence[ArrayLike], axis: Axes, nan_policy: str, keepdims: bool) -> list[_Sample]:
    """Return samples that may differ in length along `axis`. Their other axes are aligned for broadcasting."""
    arrays = [asarray(one) for one in samples]
    ndim = max(one.ndim for one in arrays)
    return [_Sample(one[(None,) * (ndim - one.ndim)], axis, nan_policy, keepdims) for one in arrays]


# ── Moments ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def moment(
    a: ArrayLike,
    moment: ArrayLike | None = None,
    axis: Axes = 0,
    nan_policy: str = "propagate",
    *,
    order: ArrayLike | None = None,
    center: ArrayLike | None = None,
    keepdims: bool = False,
) -> Array:
    """Return the central moment of an order, or of several, as :func:`scipy.stats.moment` does.

    `moment` is dask's name of `order`; the default is 1.

    >>> da.stats.moment(da.arange(5.0), 2).compute()
    np.float64(2.0)
    """
    if moment is not None and order is not None:
        raise TypeError("moment= is another name of order=; give only one of them")
    orders = np.asarray(next(one for one in (order, moment, 1) if one is not None))
    if orders.ndim > 1 or not orders.size or np.any(orders % 1):
        raise ValueError(f"order must be an integer or a list of integers, not {orders}")
    sample = _Sample(a, axis, nan_policy, keepdims)
    # The first central moment is zero by definition. Do not compute it, which would add rounding errors.
    moments = [
        sample.result(sample.mean * 0 if one == 1 and center is None else sample.moment(int(one), center))
        for one in orders.flat
    ]
    return stack(moments) if orders.ndim else moments[0]


def skew(
    a: ArrayLike, axis: Axes = 0, bias: bool = True, nan_policy: str = "propagate", *, keepdims: bool = False
) -> Array:
    """Return the skewness, as :func:`scipy.stats.skew` does.

    >>> da.stats.skew(da.arange(5.0)).compute()
    np.float64(0.0)
    """
    sample = _Sample(a, axis, nan_policy, keepdims)
    biased = sample.standardized(3)
    n = sample.count
    return sample.result(biased if bias else where(n > 2, biased * (n * (n - 1)) ** 0.5 / (n - 2), biased))


def kurtosis(
    a: ArrayLike,
    axis: Axes = 0,
    fisher: bool = True,
    bias: bool = True,
    nan_policy: str = "propagate",
    *,
    keepdims: bool = False,
) -> Array:
    """Return the kurtosis, or with `fisher` the excess kurtosis, as :func:`scipy.stats.kurtosis` does.

    >>> da.stats.kurtosis(da.arange(5.0)).compute()
    np.float64(-1.3)
    """
    sample = _Sample(a, axis, nan_policy, keepdims)
    excess = sample.standardized(4) - 3
    n = sample.count
    if not bias:
        excess = where(n > 3, ((n + 1) * excess + 6) * (n - 1) / ((n - 2) * (n - 3)), excess)
    return sample.result(excess if fisher else excess + 3)


# ── Tests of normality ───────────────────────────────────────────────────────────────────────────────────────────────
# D'Agostino, Belanger, D'Agostino: A suggestion for using powerful and informative tests of normality (1990).


def _skew_score(sample: _Sample) -> Array:
    # As in SciPy, the test needs at least 8 observations.
    n = where(sample.count < 8, np.nan, sample.count)
    y = sample.standardized(3) * ((n + 1) * (n + 3) / (6 * (n - 2))) ** 0.5
    beta = 3 * (n**2 + 27 * n - 70) * (n + 1) * (n + 3) / ((n - 2) * (n + 5) * (n + 7) * (n + 9))
    w = (2 * (beta - 1)) ** 0.5 - 1
    y = where(y == 0, 1, y)  # as in SciPy and dask
    return np.arcsinh(y * ((w - 1) / 2) ** 0.5) / (np.log(w) / 2) ** 0.5


def _kurtosis_score(sample: _Sample) -> Array:
    # As in SciPy, the test needs at least 5 observations.
    n = where(sample.count < 5, np.nan, sample.count)
    variance = 24 * n * (n - 2) * (n - 3) / ((n + 1) ** 2 * (n + 3) * (n + 5))
    x = (sample.standardized(4) - 3 * (n - 1) / (n + 1)) / variance**0.5
    factor = 6 * (n**2 - 5 * n + 2) / ((n + 7) * (n + 9))
    root = factor * (6 * (n + 3) * (n + 5) / (n * (n - 2) * (n - 3))) ** 0.5
    a = 6 + 8 / root * (2 / root + (1 + 4 / root**2) ** 0.5)
    return (1 - 2 / (9 * a) - np.cbrt((1 - 2 / a) / (1 + x * (2 / (a - 4)) ** 0.5))) / (2 / (9 * a)) ** 0.5


def skewtest(
    a: ArrayLike,
    axis: Axes = 0,
    nan_policy: str = "propagate",
    alternative: str = "two-sided",
    *,
    keepdims: bool = False,
) -> TestResult:
    """Test whether the skewness is that of a normal distribution, as :func:`scipy.stats.skewtest` does.

    >>> da.stats.skewtest(da.arange(30.0) ** 4).pvalue.round(3).compute()
    np.float64(0.002)
    """
    sample = _Sample(a, axis, nan_policy, keepdims)
    score = _skew_score(sample)
    return sample.test(score, _pvalue(score, special.ndtr, alternative))


def kurtosistest(
    a: ArrayLike,
    axis: Axes = 0,
    nan_policy: str = "propagate",
    alternative: str = "two-sided",
    *,
    keepdims: bool = False,
) -> TestResult:
    """Test whether the kurtosis is that of a normal distribution, as :func:`scipy.stats.kurtosistest` does.

    >>> da.stats.kurtosistest(da.arange(20.0)).pvalue.round(3).compute()
    np.float64(0.088)
    """
    sample = _Sample(a, axis, nan_policy, keepdims)
    score = _kurtosis_score(sample)
    return sample.test(score, _pvalue(score, special.ndtr, alternative))


def normaltest(
    a: ArrayLike, axis: Axes = 0, nan_policy: str = "propagate", *, keepdims: bool = False
) -> TestResult:
    """Test whether a sample is from a normal distribution, as :func:`scipy.stats.normaltest` does.

    >>> (da.stats.normaltest(da.arange(30.0) ** 4).pvalue < 0.01).compute()
    np.True_
    """
    sample = _Sample(a, axis, nan_policy, keepdims)
    statistic = _skew_score(sample) ** 2 + _kurtosis_score(sample) ** 2
    return sample.test(statistic, special.chdtrc(2.0, statistic))


# ── Tests of means ───────────────────────────────────────────────────────────────────────────────────────────────────


def ttest_1samp(
    a: ArrayLike,
    popmean: ArrayLike,
    axis: Axes = 0,
    nan_policy: str = "propagate",
    alternative: str = "two-sided",
    *,
    keepdims: bool = False,
) -> TestResult:
    """Test whether a sample has an expected mean, as :func:`scipy.stats.ttest_1samp` does.

    >>> da.stats.ttest_1samp(da.arange(5.0), 2).pvalue.compute()
    np.float64(1.0)
    """
    sample = _Sample(a, axis, nan_policy, keepdims)
    expected = asarray(popmean)
    if any(expected.shape[one] != 1 for one in sample.axes if expected.ndim >= -one):
        raise ValueError(
            f"popmean must have the length 1 along the axis {axis}, not the shape {expected.shape}"
        )
    degrees = sample.count - 1
    t = (sample.mean - expected) / (sample.moment(2) / degrees) ** 0.5
    return sample.test(t, _pvalue(t, functools.partial(special.stdtr, degrees), alternative))


def ttest_rel(
    a: ArrayLike,
    b: ArrayLike,
    axis: Axes = 0,
    nan_policy: str = "propagate",
    alternative: str = "two-sided",
    *,
    keepdims: bool = False,
) -> TestResult:
    """Test whether paired samples have the same mean, as :func:`scipy.stats.ttest_rel` does.

    >>> da.stats.ttest_rel(da.arange(5.0), da.arange(5.0)[::-1]).pvalue.compute()
    np.float64(1.0)
    """
    # Convert integers to floats first, because their differences could wrap around.
    a, b = (x if x.dtype.kind == "f" else x.astype(float, casting="same_kind") for x in map(asarray, (a, b)))
    return ttest_1samp(a - b, 0, axis, nan_policy, alternative, keepdims=keepdims)


def ttest_ind(
    a: ArrayLike,
    b: ArrayLike,
    axis: Axes = 0,
    equal_var: bool = True,
    nan_policy: str = "propagate",
    *,
    alternative: str = "two-sided",
    keepdims: bool = False,
) -> TestResult:
    """Test whether independent samples have the same mean, as :func:`scipy.stats.ttest_ind` does.

    >>> da.stats.ttest_ind(da.arange(5.0), da.arange(1.0, 4.0)).pvalue.compute()
    np.float64(1.0)
    """
    one, other = both = _samples([a, b], axis, nan_policy, keepdims)
    if equal_var:
        degrees = one.count + other.count - 2
        pooled = sum(each.moment(2) * each.count for each in both) / degrees
        variance = pooled * (1 / one.count + 1 / other.count)
    else:
        parts = [each.moment(2) / (each.count - 1) for each in both]
        variance = parts[0] + parts[1]
        # The Welch–Satterthwaite equation gives the degrees of freedom.
        degrees = variance**2 / (parts[0] ** 2 / (one.count - 1) + parts[1] ** 2 / (other.count - 1))
        # With zero variance, any degrees of freedom give the same p-value.
        degrees = where(variance == 0, 1, degrees)
    t = (one.mean - other.mean) / variance**0.5
    return one.test(t, _pvalue(t, functools.partial(special.stdtr, degrees), alternative), other)


def f_oneway(
    *samples: ArrayLike, axis: Axes = 0, nan_policy: str = "propagate", keepdims: bool = False
) -> TestResult:
    """Test whether several samples have the same mean, as :func:`scipy.stats.f_oneway` does.

    >>> da.stats.f_oneway(da.arange(5.0), da.arange(1.0, 4.0)).pvalue.compute()
    np.float64(1.0)
    """
    if len(samples) < 2:
        raise TypeError(f"f_oneway() needs at least two samples, not {len(samples)}")
    groups = _samples(samples, axis, nan_policy, keepdims)
    count = sum(one.count for one in groups)
    mean = sum(one.mean * one.count for one in groups) / count
    between = sum((one.mean - mean) ** 2 * one.count for one in groups) / (len(groups) - 1)
    within = sum(one.moment(2) * one.count for one in groups) / (count - len(groups))
    ratio = asarray(between / within)
    return groups[0].test(ratio, special.fdtrc(len(groups) - 1.0, count - len(groups), ratio), *groups)


# ── Tests of frequencies ─────────────────────────────────────────────────────────────────────────────────────────────

_POWERS = {
    "pearson": 1, "log-likelihood": 0, "freeman-tukey": -0.5, "mod-log-likelihood": -1, "neyman": -2,
    "cressie-read": 2 / 3,
}  # fmt: skip


def power_divergence(
    f_obs: ArrayLike,
    f_exp: ArrayLike | None = None,
    ddof: ArrayLike = 0,
    axis: Axes = 0,
    lambda_: Any = None,
    *,
    keepdims: bool = False,
) -> TestResult:
    """Test whether frequencies are the expected ones, as :func:`scipy.stats.power_divergence` does.

    As in Dask, the sums of the observed and the expected frequencies are not compared.

    >>> da.stats.power_divergence(da.full(4, 5.0), lambda_="log-likelihood").pvalue.compute()
    np.float64(1.0)
    """
    if isinstance(lambda_, str) and lambda_ not in _POWERS:
        raise ValueError(f"lambda_ must be a number or one of {', '.join(_POWERS)}, not {lambda_!r}")
    power = 1 if lambda_ is None else _POWERS.get(lambda_, lambda_)
    if f_exp is not None:
        f_obs, f_exp = broadcast_arrays(f_obs, f_exp)
    sample = _Sample(f_obs, axis, "propagate", keepdims)
    seen = sample.x
    expected = sample.mean if f_exp is None else f_exp
    if power == 1:
        terms = (seen - expected) ** 2 / expected
    elif power in (0, -1):  # the general formula divides by zero here, so use its limit
        first, second = (seen, expected) if power == 0 else (expected, seen)
        terms = 2 * special.xlogy(first, first / second)
    else:
        terms = seen * ((seen / expected) ** power - 1) / (power * (power + 1) / 2)
    statistic = sample.result(sample.sum(terms))
    pvalue = special.chdtrc(sample.result(sample.count) - 1 - asarray(ddof), statistic)
    return TestResult(statistic, elementwise.astype(pvalue, sample.dtype))


def chisquare(
    f_obs: ArrayLike,
    f_exp: ArrayLike | None = None,
    ddof: ArrayLike = 0,
    axis: Axes = 0,
    *,
    keepdims: bool = False,
) -> TestResult:
    """Test whether frequencies are the expected ones: :func:`power_divergence` with Pearson's statistic.

    >>> da.stats.chisquare(da.asarray([6, 4]), [5, 5]).statistic.compute()
    np.float64(0.4)
    """
    return power_divergence(f_obs, f_exp, ddof, axis, keepdims=keepdims)
