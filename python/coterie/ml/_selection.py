"""Splitting data and scoring predictions."""

from __future__ import annotations

from typing import Any

import numpy as np
from sklearn import metrics, model_selection  # type: ignore[import-untyped]

from coterie.array import Array, asarray, average
from coterie.array._core.types import NDArray
from coterie.ml._estimator import is_chunked
from coterie.ml._rows import stored_order, with_known_rows


def train_test_split(
    *arrays: object,
    test_size: float | None = None,
    train_size: float | None = None,
    random_state: object = None,
    shuffle: bool = True,
    stratify: object = None,
) -> list[Any]:
    """Split arrays into training and test sets, like :func:`sklearn.model_selection.train_test_split`.

    A chunked array is split into chunked arrays. They contain the rows that scikit-learn would select, in the
    same order.

    Parameters
    ----------
    *arrays : array_like or Array
        Arrays with the same number of rows.
    test_size, train_size : float or int, optional
        The fraction or number of rows in each set. By default, the test set has a quarter of the rows.
    random_state : int or RandomState, optional
        The seed for selecting the rows.
    shuffle : bool, default True
        Whether to select rows at random. If False, the last rows form the test set.
    stratify : array_like or Array, optional
        Class labels. Each class has the same proportion in both sets.

    Examples
    --------
    >>> import coterie.array as da
    >>> from coterie.ml import train_test_split
    >>> train, test = train_test_split(da.ones((100, 2), chunks=10), test_size=0.2)
    >>> train.shape, test.shape
    ((80, 2), (20, 2))
    """
    settings = {"test_size": test_size, "train_size": train_size, "random_state": random_state}
    settings |= {"shuffle": shuffle, "stratify": np.asarray(stratify) if is_chunked(stratify) else stratify}
    inputs = with_known_rows(*arrays)
    if not is_chunked(*inputs):
        return list(model_selection.train_test_split(*inputs, **settings))
    lengths = {array.shape[0] if hasattr(array, "shape") else len(array) for array in inputs}
    if len(lengths) > 1:
        raise ValueError(f"Found input variables with inconsistent numbers of samples: {sorted(lengths)}")
    # Let scikit-learn split the row indices, so that a seed selects the same rows as with in-memory data.
    indices = model_selection.train_test_split(np.arange(*lengths), **settings)
    return [_taken(array, rows) for array in inputs for rows in indices]


def _taken(array: Any, indices: NDArray) -> object:
    if isinstance(array, Array):
        return array[indices]
    return array.iloc[indices] if hasattr(array, "iloc") else np.asarray(array)[indices]


def accuracy_score(
    y_true: object, y_pred: object, *, normalize: bool = True, sample_weight: Any = None
) -> float:
    """Return the fraction of correct predictions, as :func:`sklearn.metrics.accuracy_score` does.

    Parameters
    ----------
    y_true, y_pred : array_like or Array
        The true labels and the predicted labels.
    normalize : bool, default True
        If False, return the number of correct predictions instead of the fraction.
    sample_weight : array_like or Array, optional
        The weight of each prediction.

    Examples
    --------
    >>> import coterie.array as da
    >>> from coterie.ml import accuracy_score
    >>> accuracy_score(da.asarray([1, 0, 1, 1]), [1, 0, 0, 1])
    0.75
    """
    if not is_chunked(y_true, y_pred):
        return float(metrics.accuracy_score(y_true, y_pred, normalize=normalize, sample_weight=sample_weight))
    *inputs, sample_weight = with_known_rows(asarray(y_true), asarray(y_pred), sample_weight)
    # As in scikit-learn, treat labels of shape (n, 1) as a vector.
    true, pred = (one[:, 0] if one.shape[1:] == (1,) else one for one in inputs)
    if true.shape != pred.shape:
        raise ValueError(f"y_true and y_pred must have the same shape, not {true.shape} and {pred.shape}")
    if (order := stored_order(pred)) is not None:
        true, pred = true[order], pred[order]
        sample_weight = None if sample_weight is None else asarray(sample_weight)[order]
    right = asarray(true == pred)
    if normalize:
        return float(average(right, weights=sample_weight))
    return float((right if sample_weight is None else right * sample_weight).sum())
