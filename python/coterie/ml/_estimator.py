"""The mixin that all estimators share."""

# ruff: noqa: N803, N806 - X is scikit-learn's name for the samples
from __future__ import annotations

import copy
import functools
import inspect
import numbers
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Self

import numpy as np
from sklearn.base import BaseEstimator  # type: ignore[import-untyped]
from sklearn.exceptions import DataConversionWarning  # type: ignore[import-untyped]
from sklearn.utils import assert_all_finite  # type: ignore[import-untyped]
from sklearn.utils.validation import _check_sample_weight, _check_y, check_is_fitted, validate_data  # type: ignore[import-untyped]

from coterie._base.borrowed import dask as borrowed_dask
from coterie._base.warning import warn_caller
from coterie._pool.pool import Pool
from coterie.array import Array, broadcast_to, compute
from coterie.array._core.base import is_unresolved
from coterie.array._core.calls import function_of
from coterie.array._core.default_engines import DefaultEngine
from coterie.array._core.types import DType, NDArray
from coterie.array._core.validation import ShapeError
from coterie.ml._inputs import admitted, has_unknown_rows, is_frame
from coterie.ml._rows import Rows, stored_order, with_known_rows, with_nan

_Method = Callable[..., object]
_FITTING = ("fit", "partial_fit", "fit_transform")


class _NeedsMemoryError(ValueError):
    """Only scikit-learn supports the parameters or the data, and it needs the data in memory."""


def is_chunked(*data: object) -> bool:
    """Whether any argument is a chunked array."""
    return any(isinstance(array, Array) for array in data)


def checked_weights(weights: Any, count: int) -> Any:
    """Return the weights of `count` rows as doubles, because sums in their own dtype could overflow or lose digits.

    The elements of chunked weights are not read here. Pass their sum to `check_weight`.
    """
    if weights is None:
        return None
    if isinstance(weights, numbers.Number) or getattr(weights, "ndim", 1) == 0:
        return broadcast_to(float(weights), (count,))
    if not isinstance(weights, Array):
        return _check_sample_weight(weights, np.empty((count, 0)), dtype=np.float64)
    if weights.ndim != 1 or weights.dtype.kind not in "biuf":
        raise ValueError(f"sample_weight should be a 1d array of numbers, got {weights!r} instead")
    return weights.astype(float)


def check_weight(total: float) -> None:
    """Raise an error unless the sum of the weights is a number that can divide others."""
    assert_all_finite(np.array([total]), input_name="sample_weight")
    if total == 0:
        raise ValueError(
            "Sample weights must contain at least one non-zero number, and must not sum to zero."
        )


def coefficient_dtype(dtype: DType, offset: NDArray, deviation: NDArray | float) -> DType:
    """Return the rows' dtype, or float64 if rounding terms as large as `offset` would blur outputs of this deviation."""
    is_blurred = (np.finfo(dtype).eps * offset > 1e-4 * deviation) & (deviation > 0)
    return np.dtype(float) if is_blurred.any() else dtype


class OnChunks:
    """Gives a class of scikit-learn the arguments `engine` and `memory_limit`, and methods that accept chunked arrays.

    This mixin must come before scikit-learn's class among the bases. Methods named in `blockwise` are called for each
    block. The parameters in `kept` are still accepted after scikit-learn removes them, so that programs which pass them
    keep working.
    """

    engine: str | Pool | None
    memory_limit: float | str | None
    # The scikit-learn parameters that may have any value when the input is a chunked array.
    _supported: ClassVar[tuple[str, ...]]
    # The default of each parameter of scikit-learn's class.
    _defaults: ClassVar[dict[str, object]]

    def __init_subclass__(
        cls, blockwise: tuple[str, ...] = (), kept: tuple[inspect.Parameter, ...] = (), **settings: object
    ) -> None:
        # Wrap methods only in direct subclasses. A user's subclass of an estimator inherits them already wrapped.
        if OnChunks in cls.__bases__:
            _, *parameters = inspect.signature(super().__init__).parameters.values()
            removed = [one for one in kept if one.name not in {parameter.name for parameter in parameters}]
            cls._defaults = {parameter.name: parameter.default for parameter in (*parameters, *removed)}
            cls.__init__ = _constructor(super().__init__, removed)  # type: ignore[method-assign]
            for name in blockwise:
                setattr(cls, name, _blockwise(getattr(cls, name)))
            for name in {*_FITTING, "score", "transform", "inverse_transform", *blockwise}:
                if hasattr(cls, name):
                    setattr(cls, name, _admitting(getattr(cls, name)))
        super().__init_subclass__(**settings)

    def __getstate__(self) -> dict[str, object]:
        # Do not pickle a pool or a client, which belong to this process. The loaded model then has no engine.
        state: dict[str, object] = super().__getstate__()  # type: ignore[assignment]
        return state if isinstance(self.engine, str) else {**state, "engine": None}

    def __setstate__(self, state: dict[str, object]) -> None:
        # Fill in defaults, because a model pickled by an older scikit-learn lacks the parameters that were added since.
        super().__setstate__({**self._defaults, **state})  # type: ignore[misc]

    def __sklearn_clone__(self) -> Self:
        # A pool cannot be copied, so the clone shares the original's pool.
        plain = copy.copy(self)
        plain.engine = None
        cloned: Self = BaseEstimator.__sklearn_clone__(plain)
        cloned.engine = self.engine
        return cloned

    def _has_settings(self) -> bool:
        """Whether `engine` or `memory_limit` is set."""
        return self.engine is not None or self.memory_limit is not None

    def _does_not_support(self, *data: object, **settings: tuple[object, ...]) -> bool:
        """Whether scikit-learn has to do the work, because the data are sparse or a parameter value is unsupported.

        `settings` lists, for each parameter, the supported values other than the default (which scikit-learn may
        change). A parameter that is in neither `settings` nor `_supported`, such as one that a later scikit-learn adds,
        must have its default value. Raises an error if scikit-learn cannot do the work either, because the data are
        chunked, or `engine` or `memory_limit` is set.
        """
        unsupported = [
            name
            for name, default in self._defaults.items()
            if name not in self._supported and getattr(self, name) not in (default, *settings.get(name, ()))
        ]
        if hasattr(self, "_skl_callbacks"):
            unsupported.append("set_callbacks()")
        # SciPy's sparse matrices and arrays all have this attribute.
        sparse = any(hasattr(array, "nnz") for array in data)
        if not unsupported and not sparse:
            return False
        chunked = is_chunked(*data)
        if chunked or self._has_settings():
            where = "chunked arrays" if chunked else "engine= or memory_limit="
            what = "sparse data"
            if unsupported:
                value = getattr(self, unsupported[0], None)
                works = ", ".join(map(repr, settings.get(unsupported[0], ())))
                what = f"{unsupported[0]}={value!r}" if unsupported[0] in self._defaults else unsupported[0]
                what += f"; values that work: {works}" if works else ""
            raise _NeedsMemoryError(f"{type(self).__name__} cannot combine {where} with {what}")
        return True

    def _checked(
        self, X: Any, y: Any = None, sample_weight: Any = None, reset: bool = True, **settings: Any
    ) -> tuple[Any, Any, Any]:
        """Validate data as scikit-learn does, and return the samples (as floats), the labels and the weights.

        `settings` are those of :func:`sklearn.utils.validation.validate_data`.
        """
        self._validate_params()  # type: ignore[attr-defined]
        X, y, sample_weight = with_known_rows(
            X, y, sample_weight, engine=self.engine, memory_limit=self.memory_limit
        )
        for_y = {name: settings.pop(name) for name in ("multi_output", "y_numeric") if name in settings}
        # `validate_data` refuses None if the estimator needs labels.
        labels = None if y is None else "no_validation"
        if isinstance(X, Array):
            X = self._floats(X, reset, labels)
        else:
            X = validate_data(self, X, labels, reset=reset, dtype=[np.float64, np.float32], **settings)
        if isinstance(y, Array):
            y = _checked_labels(y, **for_y)
        elif y is not None:
            y = _check_y(y, estimator=self, **for_y)
        return X, y, checked_weights(sample_weight, len(X))

    def _floats(self, X: Array, reset: bool = False, y: str | None = "no_validation") -> Array:
        """Check the columns of a chunked array, and convert it to floats; `reset` remembers the number of columns."""
        if X.ndim != 2:
            raise ValueError(
                f"Expected 2D array, got an array of shape {X.shape} instead; use X.reshape(-1, 1) if it has one column"
            )
        if X.dtype.kind not in "biufO":
            raise ValueError(f"X must contain numbers, not elements of dtype {X.dtype}; use X.astype(float)")
        if X.shape[0] == 0:
            raise ValueError(
                f"Found array with 0 sample(s) (shape={X.shape}) while a minimum of 1 is required."
            )
        if not reset:
            check_is_fitted(self)
        # One row of zeros lets scikit-learn record or check the number of columns without reading the data.
        validate_data(self if reset else self._frozen(), np.zeros((1, X.shape[1])), y, reset=reset)
        X = with_nan(X)
        # As in scikit-learn, single precision is kept, and all other types become double precision.
        return X if X.dtype in (np.float32, np.float64) else X.astype(float)

    def _frozen(self) -> Self:
        """Return a copy that a later `fit` does not change. It has no pool, so it can be pickled for a worker."""
        frozen = copy.copy(self)
        frozen.engine = None
        vars(frozen).pop("feature_names_in_", None)  # blocks have no column names
        # Drop lazy attributes, such as `labels_`. Predictions do not need them, and pickling would compute them.
        for name in [name for name, value in vars(frozen).items() if isinstance(value, Array)]:
            delattr(frozen, name)
        return frozen

    def _rows(self, *arrays: Array | NDArray | None, keeps: bool = False, compares: bool = False) -> Rows:
        return Rows(
            *arrays, engine=self.engine, memory_limit=self.memory_limit, keeps=keeps, compares=compares
        )

    def _check_finite(self, sums: NDArray, rows: Rows, *names: str, allow_nan: bool = False) -> None:
        """If `sums` are not finite, raise scikit-learn's error for the element at fault. `names` names the arrays."""
        # Test the sums first, so that valid data are never read just for a check.
        if np.isfinite(sums).all():
            return
        rows.total(functools.partial(_finite, type(self).__name__, names, allow_nan))
        if not allow_nan:
            raise ValueError(
                "Sums over the data are not finite: numbers are too large, or weights are negative"
            )


def _checked_labels(y: Array, multi_output: bool = False, y_numeric: bool = False) -> Array:
    """Check the shape and the dtype of chunked labels or targets."""
    if y.shape[1:] == (1,) and not multi_output:
        message = "A column-vector y was passed when a 1d array was expected; use y.ravel()"
        warn_caller(message, DataConversionWarning)
        y = y[:, 0]
    if not 1 <= y.ndim <= 1 + multi_output:
        raise ValueError(f"y should be a 1d array, got an array of shape {y.shape} instead")
    if y.dtype.kind == "c" or (y_numeric and y.dtype.kind not in "biuf"):
        raise ValueError(f"y must contain real numbers, not elements of dtype {y.dtype}; use y.astype(float)")
    return y


def _finite(model: str, names: tuple[str, ...], allow_nan: bool, *blocks: NDArray | None) -> int:
    for name, block in zip(names, blocks, strict=False):
        if block is not None and block.dtype.kind == "f":
            assert_all_finite(block, allow_nan=allow_nan, estimator_name=model, input_name=name)
    return 0


def _constructor(parent: Callable[..., None], removed: list[inspect.Parameter]) -> Callable[..., None]:
    def __init__(  # noqa: N807 - it becomes a method
        self: OnChunks,
        *args: object,
        engine: str | Pool | None = None,
        memory_limit: float | str | None = None,
        **settings: object,
    ) -> None:
        if removed:
            given = signature.bind(self, *args, **settings).arguments
            for parameter in removed:
                setattr(self, parameter.name, given.pop(parameter.name, parameter.default))
            args = ()
            settings = {name: value for name, value in given.items() if name != "self"}
        parent(self, *args, **settings)
        self.engine = engine
        self.memory_limit = memory_limit

    # Build a full signature, because scikit-learn reads the parameter names from it.
    own = [one for one in inspect.signature(__init__).parameters.values() if one.kind is one.KEYWORD_ONLY]
    parameters = [*inspect.signature(parent).parameters.values(), *removed, *own]
    signature = inspect.Signature(sorted(parameters, key=lambda parameter: parameter.kind))
    __init__.__signature__ = signature  # type: ignore[attr-defined]
    return __init__


def _admitting(method: _Method) -> _Method:
    """Wrap a method so that lazy and stored data arrive as chunked arrays. scikit-learn would load them."""
    name = method.__name__
    reads_now = name in (*_FITTING, "score")

    @functools.wraps(method)
    def call(self: OnChunks, *args: Any, **named: Any) -> object:
        given = [*args, *named.values()]
        X: Any = named.get("X", args[0] if args else None)
        is_refit = name in _FITTING and not (name == "partial_fit" and hasattr(self, "n_features_in_"))
        has_names = is_frame(X) and X.ndim == 2 and name != "inverse_transform"
        if has_names and not is_refit:
            validate_data(self, borrowed_dask.meta_of(X), reset=False, skip_check_array=True)

        def with_data(data: Sequence[object]) -> object:
            return method(self, *data[: len(args)], **dict(zip(named, data[len(args) :], strict=True)))

        data = admitted(*given, counts_rows=reads_now)
        try:
            result = with_data(data)
        except _NeedsMemoryError:
            if is_chunked(*given) or self._has_settings():
                raise
            result = with_data(compute(*data, traverse=False))
        except ShapeError:
            if self._has_settings() or not reads_now or not any(map(has_unknown_rows, given)):
                raise
            cause = "a Dask input had other rows when they were counted, as after a random filter"
            result = with_data(admitted(*given, counts_rows=False))
            warn_caller(f"{cause}, so it was loaded into memory; call its persist() first")
        if has_names and is_refit:
            validate_data(self, borrowed_dask.meta_of(X), skip_check_array=True)
        return result

    return call


def _blockwise(method: _Method) -> _Method:
    """Return a method that also accepts a chunked array, and then returns one."""

    @functools.wraps(method)
    def call(self: OnChunks, X: object, *args: object, **settings: object) -> Any:
        if not isinstance(X, Array):
            return method(self, X, *args, **settings)
        X = with_nan(X)
        if (order := stored_order(X)) is not None:
            # The rows are shuffled. Process them in their stored order, then reorder the result to match `X`.
            # The next step of a pipeline can then call `stored_order` on that result too.
            return call(self, X[order], *args, **settings)[np.argsort(order)].rechunk({0: X.chunks[0]})
        frozen = self._frozen()

        def block(rows: NDArray) -> NDArray:
            # After `set_output`, the method returns a data frame.
            return np.asarray(method(frozen, rows, *args, **settings))

        # Try one row first, to learn the result's dtype and width, and to raise any input errors early.
        example = block(np.zeros((1, *X.shape[1:]), X.dtype))
        # The model needs all columns of a row at once.
        whole = X.rechunk({1: -1})
        shape = {"drop_axis": 1} if example.ndim == 1 else {"chunks": (X.chunks[0], (example.shape[1],))}
        result = whole.map_blocks(block, dtype=example.dtype, **shape)
        # If the model's engine is a cluster, compute the result on that cluster by default. Do not make a
        # pool the default, because the pool may be closed before the result is computed.
        is_cluster = self.engine is not None and not isinstance(self.engine, Pool)
        if is_cluster and not is_unresolved(result):
            function_of(result).default_engine = DefaultEngine(self.engine)
        return result

    return call
