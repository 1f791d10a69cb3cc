"""scikit-learn estimators that train on chunked arrays, which can be larger than memory or on a cluster.

Each estimator is a subclass of the scikit-learn class, with the same parameters, attributes and methods. It
accepts chunked arrays (:mod:`coterie.array`) as well as any data that scikit-learn accepts. `fit` processes
the rows block by block on all CPUs, and reads each file once per pass.

This package needs scikit-learn, which the ``ml`` extra installs.

`predict`, `transform` and similar methods return a lazy array for a chunked array. With chunked arrays, `engine` or
`memory_limit`, an unsupported argument raises `ValueError`. The manual's page on machine learning lists the
restrictions.

Without `memory_limit`, `fit` keeps the rows if they take at most half of the free memory and a quarter of a
container's limit. `StandardScaler` never keeps them. For a Dask data frame, `fit` and `score` first count the rows
and load string labels separately, and computing the result of `predict` or `transform` loads the frame.

Notes
-----
- With data that is not Coterie's, and neither option, scikit-learn's
  own `fit` handles unsupported arguments in memory. A parameter that a later
  scikit-learn adds must keep its default.
- Rows, labels and weights from Dask, xarray or Zarr are computed together.
- ``float32`` rows give ``float32`` coefficients, unless large offsets need more digits. Masked elements count as
  NaN.
- `fit` reads whole chunks. Labels that are another column of the same file are read together with the data. Rows
  that `train_test_split` has shuffled are read in file order.
- A lazy result uses the model as it was when you called the method. After ``set_output(transform="pandas")``,
  `transform` loads all rows into a data frame.
- `score` accepts the same data as `fit` and reads it once, using the model's `engine` or `memory_limit`.
- `engine` is a cluster's address or a :class:`coterie.Pool`. A pool is not pickled with the model.
- On a cluster, the coefficients are bit-for-bit the same as on one machine if all machines have the same kind of
  CPU.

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
        "coterie.ml needs scikit-learn: pip install scikit-learn", name="sklearn"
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
