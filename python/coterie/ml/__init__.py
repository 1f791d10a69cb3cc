"""Learning on chunked arrays, with scikit-learn's classes: data may be larger than memory, or on a cluster.

Each class is scikit-learn's own, with its parameters, attributes and methods. Only `fit` and what follows from it
differ: they go through the rows block by block, on all CPUs, and read each file once a pass. They accept
chunked arrays (:mod:`coterie.array`) and everything that scikit-learn accepts.

It needs scikit-learn: ``pip install coterie[ml]``.

Examples
--------
>>> import coterie.array as da
>>> from coterie.ml import LogisticRegression
>>> X = da.random.default_rng(0).normal(size=(100_000, 3), chunks=10_000)
>>> model = LogisticRegression().fit(X, X[:, 0] > X[:, 1])
>>> model.predict(X)
coterie.array<shape=(100000,), dtype=bool, chunksize=(10000,)>
"""

try:
    import sklearn as _  # type: ignore[import-untyped]  # noqa: F401 - the first import, so that its absence is explained
except ModuleNotFoundError as error:
    if error.name != "sklearn":
        raise
    raise ModuleNotFoundError(
        "coterie.ml needs scikit-learn: pip install 'coterie[ml]'", name="sklearn"
    ) from error

from coterie._base.exports import publish_classes as _publish_classes
from coterie.ml._clusters import KMeans
from coterie.ml._components import PCA
from coterie.ml._least_squares import LinearRegression
from coterie.ml._logistic import LogisticRegression
from coterie.ml._scaling import StandardScaler
from coterie.ml._selection import accuracy_score, train_test_split

__all__ = [
    "PCA",
    "KMeans",
    "LinearRegression",
    "LogisticRegression",
    "StandardScaler",
    "accuracy_score",
    "train_test_split",
]

_publish_classes(__name__)
