"""Inputs for estimators, and their comparison with scikit-learn's."""

from typing import Any

import numpy as np

import coterie.array as da


def chunked(*arrays: Any) -> list[da.Array]:
    """Return arrays in chunks of different lengths, cut along the columns, too."""
    return [da.from_array(array, (50 + array.ndim, *(3,) * (array.ndim - 1))) for array in arrays]


def assert_same(model: Any, expected: Any, *names: str) -> None:
    """Compare the named attributes with those of scikit-learn's model."""
    for name in names:
        np.testing.assert_allclose(getattr(model, name), getattr(expected, name), atol=1e-4, err_msg=name)
