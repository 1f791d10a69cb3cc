"""Logistic regression."""

# ruff: noqa: N803, N806 - X is scikit-learn's name for the samples
from __future__ import annotations

import inspect
from typing import Any, Self

import numpy as np
from scipy import optimize  # type: ignore[import-untyped]
from sklearn import linear_model  # type: ignore[import-untyped]
from sklearn.exceptions import ConvergenceWarning  # type: ignore[import-untyped]
from sklearn.utils import assert_all_finite  # type: ignore[import-untyped]
from sklearn.utils.class_weight import compute_class_weight  # type: ignore[import-untyped]
from sklearn.utils.multiclass import check_classification_targets  # type: ignore[import-untyped]

from coterie._base.warning import warn_caller
from coterie.array import Array
from coterie.array._core.types import NDArray
from coterie.ml._estimator import OnChunks, check_weight, coefficient_dtype, is_chunked
from coterie.ml._moments import Moments, is_constant, spread
from coterie.ml._rows import Rows
from coterie.ml._selection import as_labels, check_comparable, matches

# scikit-learn 1.10 has removed `penalty`, which `l1_ratio` and `alpha` replace.
_HAS_PENALTY = "penalty" in inspect.signature(linear_model.LogisticRegression).parameters
# Columns are well scaled if their deviations are within this factor of 1, and their means within as many deviations of 0.
_WELL_SCALED = 4


class LogisticRegression(
    OnChunks,
    linear_model.LogisticRegression,  # type: ignore[misc]
    blockwise=("decision_function", "predict", "predict_proba", "predict_log_proba"),
    kept=(
        inspect.Parameter("penalty", inspect.Parameter.POSITIONAL_OR_KEYWORD, default="deprecated"),
        inspect.Parameter("n_jobs", inspect.Parameter.KEYWORD_ONLY, default=None),
    ),
):
    """:class:`sklearn.linear_model.LogisticRegression` for data of any size.

    Chunked arrays work with any number of classes, string labels, `class_weight` and `sample_weight`. Set the
    strength of the penalty with `alpha` or `C`. Each iteration takes one or two passes over the data.

    Parameters
    ----------
    engine : str or Pool, optional
        The cluster or pool to compute on, such as ``"dask://host:port"``. See :func:`coterie.array.compute`.
    memory_limit : int or str, optional
        The most additional memory that `fit` may use, such as ``"2 GiB"``.
    **parameters
        All parameters of scikit-learn's class. For chunked arrays the penalty is l2, and the solver is "lbfgs" or
        "newton-cholesky", which takes far fewer passes over the data.

    Attributes
    ----------
    loss_curve_ : list of float
        The mean penalized loss after each iteration. The other attributes are those of scikit-learn's class.

    Examples
    --------
    >>> import coterie.array as da
    >>> from coterie.ml import LogisticRegression
    >>> X = da.asarray([[0.0], [1.0], [2.0], [3.0]], chunks=2)
    >>> model = LogisticRegression().fit(X, ["low", "low", "high", "high"])
    >>> model.predict([[0.5], [2.5]]).tolist()
    ['low', 'high']
    """

    loss_curve_: list[float]
    _supported = (
        *("alpha", "C", "class_weight", "fit_intercept", "max_iter", "tol", "warm_start"),
        *("intercept_scaling", "n_jobs", "random_state"),  # these have no effect on the solvers here
    )

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Fit the model; see :class:`sklearn.linear_model.LogisticRegression`."""
        if _HAS_PENALTY or self.penalty == "deprecated":
            return self._fit(X, y, sample_weight)
        if self.penalty not in ("l1", "l2", "elasticnet", None):
            raise ValueError(f"penalty must be 'l1', 'l2', 'elasticnet' or None, not {self.penalty!r}")
        replaced: dict[str, object] = {"penalty": "deprecated"}
        if self.penalty != "elasticnet":
            replaced["l1_ratio"] = float(self.penalty == "l1")
        if self.penalty is None:
            replaced |= {"C": "deprecated", "alpha": 0.0}
        given = {name: getattr(self, name) for name in replaced}
        self.set_params(**replaced)
        try:
            return self._fit(X, y, sample_weight)
        finally:
            self.set_params(**given)

    def _fit(self, X: object, y: object, sample_weight: object) -> Self:
        if self._does_not_support(
            X,
            solver=("lbfgs", "newton-cholesky"),
            multi_class=("auto", "multinomial"),
            penalty=("l2", None),
            l1_ratio=(0, None),
            dual=(False,),
            verbose=(0,),
        ):
            return super().fit(X, y, sample_weight)  # type: ignore[no-any-return]
        X, y, sample_weight = self._checked(X, y, sample_weight)
        has_lazy_labels = isinstance(y, Array)
        if has_lazy_labels:
            # Create `rows` before counting the labels. If the rows are cached in memory and the labels come
            # from the same file, the labels are then read only once, together with the rows.
            rows = self._rows(X, y, sample_weight, keeps=True, compares=True)
            if rows.is_on_workers:
                classes, counts = rows.total(_counted_beside_samples, merge=_joined)
            else:
                with self._rows(*rows.arrays[1:]) as labels:
                    classes, counts = labels.total(_counted, merge=_joined)
            assert_all_finite(classes, input_name="y")
            # Repeat the classes, because scikit-learn warns if most labels occur only once.
            check_classification_targets(np.repeat(classes, 2))
        else:
            check_classification_targets(y)
            classes, codes = np.unique(y, return_inverse=True)
            counts = np.bincount(codes, None if sample_weight is None else np.asarray(sample_weight))
            rows = self._rows(X, codes, sample_weight, keeps=True, compares=True)
        check_weight(counts.sum())
        if len(classes) < 2:
            raise ValueError(
                "This solver needs samples of at least 2 classes in the data, but the data contains only one class: "
                f"{classes[0]!r}"
            )
        scale = None  # the weight of each class
        if self.class_weight == "balanced":
            # This is scikit-learn's formula; its own function would need all labels in memory.
            scale = counts.sum() / (len(counts) * counts)
        elif self.class_weight is not None:
            scale = compute_class_weight(self.class_weight, classes=classes, y=classes)
        total = counts.sum() if scale is None else counts @ scale
        self.classes_ = classes
        self.solver_ = "newton-cholesky" if self.solver == "newton-cholesky" else "lbfgs"
        with rows:
            coef = self._minimize(rows, X.shape[1], classes if has_lazy_labels else None, scale, total)
        self.coef_ = coef[:, :-1]
        self.intercept_ = coef[:, -1]
        return self

    def score(self, X: Any, y: Any, sample_weight: Any = None) -> float:
        """Return the fraction of rows whose class is predicted correctly."""
        if not is_chunked(X, y, sample_weight):
            return float(super().score(X, y, sample_weight))
        X, y, sample_weight = self._checked(X, y, sample_weight, reset=False)
        y = as_labels(y)
        check_comparable(y, as_labels(self.classes_))
        with self._rows(X, y, sample_weight) as rows:
            right, total = rows.total(_right, self._frozen())
        check_weight(total)
        return float(right / total)

    def _strength(self) -> float:
        """Return the strength of the penalty. scikit-learn takes it as `alpha` since 1.10, and as `C` before that."""
        if self.penalty is None:
            return 0.0
        inverse = getattr(self, "C", "deprecated")
        alpha = getattr(self, "alpha", 1.0)
        if isinstance(inverse, str):
            return float(alpha)
        if alpha != 1:
            raise ValueError(f"alpha={alpha} and C={inverse} both set the penalty; pass only alpha")
        return float(1 / inverse)

    def _minimize(
        self, rows: Rows, width: int, classes: NDArray | None, scale: NDArray | None, total: float
    ) -> NDArray:
        """Return the best coefficients, as one row per output with the intercept last."""
        dtype = rows.arrays[0].dtype
        middle, units = self._coordinates(rows, self._strength() / total)
        outputs = 1 if len(self.classes_) == 2 else len(self.classes_)
        is_newton = self.solver_ == "newton-cholesky"
        is_free = np.ones((outputs, width + 1), bool)
        is_free[:, -1] = self.fit_intercept
        # The loss is divided by the total weight, so the penalty must be too. The intercept is not penalized.
        penalty = np.tile([self._strength() / total] * width + [0.0], (outputs, 1))[is_free]
        units = np.tile([*units, 1.0], (outputs, 1))[is_free]
        coef = np.zeros(is_free.shape)
        kept = np.flatnonzero(is_free)
        if self.warm_start and hasattr(self, "coef_"):
            coef[:, :-1] = self.coef_
            coef[:, -1] = self.intercept_ + coef[:, :-1] @ middle
        # SciPy asks for the loss and the Hessian in separate calls. Without a cache, each would read the data.
        latest: dict[bytes, tuple[NDArray, ...]] = {}

        def evaluate(point: NDArray) -> tuple[NDArray, ...]:
            """Return the loss, its gradient and its Hessian, which one pass over the data gives."""
            if point.tobytes() not in latest:
                coef[is_free] = free = point / units
                least = 4 * width if is_newton else 1
                state = coef, middle, classes, scale, is_newton
                loss, gradient, *hessians = rows.total(_loss, *state, least=least)
                self._check_finite(loss, rows, "X", "y", "sample_weight")
                loss = loss / total + penalty @ free**2 / 2
                gradient = (gradient[is_free] / total + penalty * free) / units
                hessians = [one[np.ix_(kept, kept)] / total + np.diag(penalty) for one in hessians]
                hessians = [_definite(one / np.outer(units, units), outputs) for one in hessians]
                latest.clear()
                latest[point.tobytes()] = loss, gradient, *hessians
            return latest[point.tobytes()]

        # Use scikit-learn's L-BFGS options, so that this solver stops at the same point as scikit-learn's.
        extra = {"max_trust_radius": np.inf} if is_newton else {"maxls": 50, "ftol": 64 * np.finfo(float).eps}
        self.loss_curve_ = []
        solution = optimize.minimize(
            lambda free: evaluate(free)[:2],
            coef[is_free] * units,
            method="trust-exact" if is_newton else "L-BFGS-B",
            jac=True,
            hess=(lambda free: evaluate(free)[2]) if is_newton else None,
            options={"gtol": self.tol, "maxiter": self.max_iter, **extra},
            callback=lambda intermediate_result: self.loss_curve_.append(float(intermediate_result.fun)),
        )
        self.n_iter_ = np.array([solution.nit], np.int32)
        # For Newton's method, status 2 means that rounding errors prevent further progress.
        if solution.status != 0 and not (is_newton and solution.status == 2):
            warn_caller(
                f"{self.solver_} failed to converge after {solution.nit} iteration(s): {solution.message}\n"
                f"Increase max_iter={self.max_iter}, or scale the data with StandardScaler",
                ConvergenceWarning,
            )
        coef[is_free] = solution.x / units
        coef[:, -1] -= coef[:, :-1] @ middle
        # Adding the same vector to every class's coefficients changes no probability. Subtract the mean
        # vector, which gives the smallest coefficients.
        coef = coef if outputs == 1 else coef - coef.mean(axis=0)
        return coef.astype(coefficient_dtype(dtype, np.abs(coef[:, :-1]) @ np.abs(middle), 1.0))

    def _coordinates(self, rows: Rows, penalty: float) -> tuple[NDArray, NDArray]:
        """Return the origin and the unit of each column for the solver. They change its path, but not the minimum.

        In badly scaled coordinates, a solver stops far from the minimum. Other data keep their own coordinates, so
        that the solver takes the same steps as scikit-learn's.
        """
        weight, mean, squares = rows.total(_sampled_moments)
        with np.errstate(all="ignore"):  # invalid data are reported by the next pass
            deviation = (
                np.sqrt(squares / weight) if self.fit_intercept else np.sqrt(squares / weight + mean**2)
            )
            middle = mean * self.fit_intercept
            varies = ~is_constant(deviation, mean)
            deviation = np.where(varies, deviation, np.maximum(np.abs(mean), 1))
            # The curvature of the loss along a coefficient is at most a quarter of the variance, plus the penalty.
            units = np.sqrt(deviation**2 + 4 * penalty)
            ratios = np.concatenate([units, 1 / units, np.abs(middle) / units])
        if np.isfinite(ratios).all() and ratios.max() > _WELL_SCALED:
            return middle.astype(rows.arrays[0].dtype), units
        return np.zeros_like(mean), np.ones_like(mean)


def _right(x: NDArray, y: NDArray, weight: NDArray | None, model: LogisticRegression) -> tuple[float, float]:
    """Return the weight of the correctly predicted rows, and the weight of all rows."""
    return matches(model.predict(x), y, weight)


def _sampled_moments(x: NDArray, _labels: object, weight: NDArray | None) -> Moments:
    """Return the moments of a few hundred rows of a block, which tell the scale of its columns."""
    some = slice(None, None, len(x) // 256 | 1)
    return spread(x[some], None if weight is None else weight[some])


def _definite(hessian: NDArray, outputs: int) -> NDArray:
    """Make the Hessian definite by adding curvature along the directions that shift all classes equally.

    Moving in these directions changes no probability, so the Newton step stays the same. With a singular Hessian, older
    SciPy may search for that step forever.
    """
    if outputs > 1:
        scales = np.diag(hessian).reshape(outputs, -1).mean(axis=0)
        hessian = hessian + np.kron(np.ones((outputs, outputs)), np.diag(scales / outputs))
    return hessian


def _counted_beside_samples(_x: NDArray, y: NDArray, weight: NDArray | None) -> tuple[NDArray, NDArray]:
    return _counted(y, weight)


def _counted(labels: NDArray, weight: NDArray | None) -> tuple[NDArray, NDArray]:
    if weight is None:  # Without weights, `np.unique` need not compute indices, which is much faster.
        return np.unique(labels, return_counts=True)
    classes, codes = np.unique(labels, return_inverse=True)
    return classes, np.bincount(codes, weight)


def _joined(one: tuple[NDArray, NDArray], other: tuple[NDArray, NDArray]) -> tuple[NDArray, NDArray]:
    """Join the classes of two blocks, with their weights."""
    return _counted(*map(np.concatenate, zip(one, other, strict=True)))


def _loss(
    x: NDArray,
    codes: NDArray,
    weight: NDArray | None,
    coef: NDArray,
    middle: NDArray,
    classes: NDArray | None,
    scale: NDArray | None,
    is_newton: bool,
) -> tuple[Any, ...]:
    """Return a block's loss, its gradient with respect to `coef` and, for Newton's method, its Hessian."""
    if classes is not None:
        # Convert chunked labels to class indices block by block, so that they are never all in memory.
        codes = codes == classes[1] if len(classes) == 2 else np.searchsorted(classes, codes)
    if is_newton:  # Newton steps need more precision than float32 has
        x = x.astype(float, copy=False)
    if middle.any():
        x = x - middle
    coef = coef.astype(x.dtype, copy=False)
    if scale is not None:
        of_class = scale[np.asarray(codes, np.intp)]
        weight = of_class if weight is None else of_class * weight
    if len(coef) == 1:
        # The loss log(1 + exp(raw)) - y·raw is computed as (½ - y)·raw + |raw| / 2 + log(1 + exp(-|raw|)),
        # whose exponential cannot overflow.
        raw = x @ coef[0, :-1]
        raw += coef[0, -1]
        size = np.abs(raw)
        factors = np.exp(-size)
        factors += 1  # each factor is between 1 and 2, so nothing overflows
        sides = (0.5 - codes).astype(x.dtype, copy=False)
        if weight is None:
            # Logarithms dominate the running time here, so multiply 64 factors at a time and take one logarithm per
            # product.
            logarithms = np.log(np.multiply.reduceat(factors, np.arange(0, len(x), 64)))
            loss = sides @ raw + size.sum(dtype=float) / 2 + logarithms.sum(dtype=float)
        else:
            loss = weight @ (sides * raw + size / 2 + np.log(factors))
        # The probability 1 / (1 + exp(-raw)) equals 0.5 + sign(raw)·(1 / factors - 0.5).
        np.reciprocal(factors, out=factors)
        factors -= 0.5
        probabilities = np.copysign(factors, raw)[:, None]
        residuals = probabilities + sides[:, None]
        probabilities += 0.5
    else:
        rows = np.arange(len(x))
        raw = x @ coef[:, :-1].T + coef[:, -1]
        # The shift changes no probability, and keeps exp() from overflowing.
        raw -= raw.max(axis=1, keepdims=True)
        losses = -raw[rows, codes]
        probabilities = np.exp(raw, out=raw)
        sums = probabilities.sum(axis=1, keepdims=True)
        losses += np.log(sums[:, 0])
        probabilities /= sums
        residuals = probabilities.copy()
        residuals[rows, codes] -= 1
        loss = losses.sum(dtype=float) if weight is None else weight @ losses
    if weight is not None:
        residuals = residuals * weight[:, None]
    loss_and_gradient = float(loss), np.column_stack([residuals.T @ x, residuals.sum(axis=0)]).astype(float)
    return (*loss_and_gradient, _hessian(x, probabilities, weight)) if is_newton else loss_and_gradient


def _hessian(x: NDArray, probabilities: NDArray, weight: NDArray | None) -> NDArray:
    outputs = probabilities.shape[1]
    width = x.shape[1] + 1
    with_ones = np.column_stack([x, np.ones(len(x), x.dtype)])
    hessian = np.empty((outputs, width, outputs, width))
    for one in range(outputs):
        # The Hessian is symmetric, so only the blocks of one triangle are computed.
        for other in range(one + 1):
            curvature = probabilities[:, one] * ((one == other) - probabilities[:, other])
            curvature = curvature if weight is None else curvature * weight
            hessian[one, :, other] = with_ones.T @ (with_ones * curvature[:, None])
            hessian[other, :, one] = hessian[one, :, other].T
    return hessian.reshape(outputs * width, -1)
