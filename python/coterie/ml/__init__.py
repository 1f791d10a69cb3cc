"""scikit-learn estimators that train on chunked arrays, which can be larger than memory or on a cluster.

Each estimator is a subclass of the scikit-learn class, with the same parameters, attributes and methods. It
accepts chunked arrays (:mod:`coterie.array`) as well as any data that scikit-learn accepts. `fit` processes
the rows block by block on all CPUs, and reads each file once per pass.

This package needs scikit-learn, which the ``ml`` extra installs.

Notes
-----
With chunked arrays, `engine` or `memory_limit`, an unsupported argument raises `ValueError`. A parameter that
a later scikit-learn adds must keep its default. Otherwise, unsupported arguments and sparse matrices are
handled by scikit-learn's own `fit`.

`fit` reads files in whole chunks. If the labels are another column of the same file, they are read together
with the data. Rows that take at most half of `memory_limit` (by default, half of the free memory) are read
once and kept until `fit` returns. Larger data is read once per pass, and only the sums of each block are
kept. `StandardScaler` never keeps the rows. Rows that :func:`train_test_split` has shuffled are read in file
order.

`predict`, `transform` and similar methods return a lazy array for a chunked array. That array uses the model
as it was when you called the method. After ``set_output(transform="pandas")``, `transform` loads all rows
into a data frame. `score` accepts the same data as `fit` and reads it once, using the model's `engine` or
`memory_limit`. `fit`, `partial_fit` and `score` also accept an xarray `DataArray` that holds a chunked array.

`engine` can be a cluster address or a :class:`coterie.Pool`. A pool is not pickled with the model. Estimators
also follow :func:`coterie.use_engine` and persisted data. On a cluster, the coefficients are bit-for-bit the
same as on one machine if all machines have the same kind of CPU.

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
