"""Splitting data and scoring predictions."""

from __future__ import annotations

from typing import Any

import numpy as np
from sklearn import metrics, model_selection  # type: ignore[import-untyped]
from sklearn.utils.multiclass import unique_labels  # type: ignore[import-untyped]

from coterie.array import Array, union1d
from coterie.array._core.types import NDArray
from coterie.array._runtime import running
from coterie.ml._estimator import check_weight, checked_weights, is_chunked
from coterie.ml._inputs import admitted
from coterie.ml._rows import Rows, with_known_rows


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
    stratify, *inputs = admitted(stratify, *arrays)
    if is_chunked(stratify):
        stratify, *inputs = with_known_rows(stratify, *inputs)
        stratify, inputs = running.compute_before(stratify, inputs)
    settings = {"test_size": test_size, "train_size": train_size, "random_state": random_state}
    settings |= {"shuffle": shuffle, "stratify": stratify}
    inputs = with_known_rows(*inputs)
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
    if hasattr(array, "nnz"):  # a sparse matrix
        return array.tocsr()[indices]
    return array.iloc[indices] if hasattr(array, "iloc") else np.asarray(array)[indices]


def accuracy_score(
    y_true: object, y_pred: object, *, normalize: bool = True, sample_weight: Any = None
) -> float:
    """Return the fraction of correct predictions, as :func:`sklearn.metrics.accuracy_score` does.

    Parameters
    ----------
    y_true, y_pred : array_like or Array
        The true labels and the predicted labels. With several columns, as for one-hot labels, a row is correct if all
        its columns are. In chunked images of classes, which scikit-learn refuses, each element counts.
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
    y_true, y_pred, sample_weight = with_known_rows(*admitted(y_true, y_pred, sample_weight))
    if not is_chunked(y_true, y_pred):
        if sample_weight is not None:
            sample_weight = np.asarray(sample_weight, float)
        return float(metrics.accuracy_score(y_true, y_pred, normalize=normalize, sample_weight=sample_weight))
    true, pred = map(as_labels, (y_true, y_pred))
    if true.shape != pred.shape:
        raise ValueError(f"y_true and y_pred must have the same shape, not {true.shape} and {pred.shape}")
    if (sample_weight is None or np.shape(sample_weight) == true.shape) and _are_images(true, pred):
        weights = None if sample_weight is None else np.ravel(sample_weight)
        return accuracy_score(true.ravel(), pred.ravel(), normalize=normalize, sample_weight=weights)
    if true.ndim not in (1, 2) or not true.size:
        raise ValueError(
            f"labels must have one or two axes and at least 1 sample, not the shape {true.shape}"
        )
    check_comparable(true, pred)
    with Rows(pred, true, checked_weights(sample_weight, len(true))) as rows:
        right, total = rows.total(matches)
    check_weight(total)
    return float(right / total if normalize else right)


def _are_images(true: Any, pred: Any) -> bool:
    """Whether labels have too many axes or classes to be rows of one-hot labels."""
    if true.ndim != 2 or not {true.dtype.kind, pred.dtype.kind} <= {"i", "u"}:
        return bool(true.ndim > 2)
    return len(union1d(true, pred).compute()) > 2


def as_labels(labels: Any) -> Any:
    """Return labels as an array of numbers or strings. As in scikit-learn, a single column becomes a vector."""
    if not isinstance(labels, Array):
        labels = labels.toarray() if hasattr(labels, "nnz") else np.asarray(labels)
        if labels.dtype.hasobject:  # the engine supports strings of a fixed width, but no objects
            unique_labels(
                labels.astype(object)
            )  # refuses missing labels, which would become strings such as "nan"
            labels = np.array(labels.tolist())
    return labels[:, 0] if labels.shape[1:] == (1,) else labels


def check_comparable(true: Array | NDArray, pred: Array | NDArray) -> None:
    """Raise an error if no label could equal a prediction, because they are not both numbers, strings or bytes."""
    kinds = {true.dtype.kind, pred.dtype.kind}
    if len(kinds) > 1 and kinds & {"S", "U"}:
        raise ValueError(
            f"Mix of label input types (string and number): the labels are {true.dtype}, and the predictions {pred.dtype}"
        )


def matches(pred: NDArray, true: NDArray, weight: NDArray | None) -> tuple[float, float]:
    """Return the weight of a block's correctly predicted rows, and the weight of all its rows."""
    if not all(map(_are_classes, (true, pred))):
        metrics.accuracy_score(true, pred)  # raises the error that names what is wrong
    is_right = (true == pred).reshape(len(true), -1).all(axis=1)
    return (float(is_right.sum()), len(true)) if weight is None else (weight @ is_right, weight.sum())


def _are_classes(labels: NDArray) -> bool:
    """Whether labels are certainly valid. This is much faster than scikit-learn's check."""
    if labels.ndim == 2:
        return bool(np.all((labels == 0) | (labels == 1)))
    return labels.dtype.kind not in "fc" or bool(np.all(labels.real.astype(np.int64) == labels))
