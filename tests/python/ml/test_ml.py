"""Estimators that train on chunked arrays give the same results as scikit-learn."""

# ruff: noqa: N806 - X is scikit-learn's name for the samples
from __future__ import annotations

import pickle
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
from sklearn import datasets, decomposition, linear_model, preprocessing
from sklearn.base import clone
from sklearn.exceptions import ConvergenceWarning, DataConversionWarning
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
from sklearn.utils.estimator_checks import check_estimator
from threadpoolctl import threadpool_info

import coterie
import coterie.array as da
from coterie import ml
from coterie.ml import _clusters, _rows
from support.arrays.estimators import assert_same, chunked


@pytest.mark.slow
@pytest.mark.usefixtures("blocks")
@pytest.mark.parametrize("load", [datasets.load_breast_cancer, datasets.load_iris])
@pytest.mark.parametrize("solver", ["lbfgs", "newton-cholesky"])
def test_logistic_regression_has_the_coefficients_of_scikit_learn(load: Any, solver: str) -> None:
    X, y = load(return_X_y=True)
    X = preprocessing.scale(X)
    settings: dict[str, Any] = {"tol": 1e-7, "max_iter": 1000, "class_weight": "balanced"}
    weights = np.linspace(0.5, 2, len(y))
    expected = linear_model.LogisticRegression(**settings).fit(X, y, weights)
    for data in ([X, y, weights], chunked(X, y, weights)):
        actual = ml.LogisticRegression(solver=solver, **settings).fit(*data)
        assert_same(actual, expected, "coef_", "intercept_", "classes_")
        assert actual.loss_curve_[-1] == min(actual.loss_curve_)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::FutureWarning")  # scikit-learn is replacing these parameters
@pytest.mark.parametrize(("name", "value"), [("C", 0.05), ("alpha", 20.0), ("alpha", 1e-3), ("C", 1e3)])
def test_the_penalty_is_set_by_each_parameter_that_scikit_learn_has(name: str, value: float) -> None:
    if name not in linear_model.LogisticRegression().get_params():
        name, value = "C" if name == "alpha" else "alpha", 1 / value
    X, y = datasets.make_classification(300, 5, flip_y=0.3, random_state=0)
    settings = {name: value, "tol": 1e-8}
    expected = linear_model.LogisticRegression(**settings).fit(X, y)
    assert_same(ml.LogisticRegression(**settings).fit(*chunked(X, y)), expected, "coef_", "intercept_")


# Versions of scikit-learn that still have these parameters warn about them.
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")
def test_penalty_and_n_jobs_work_also_where_scikit_learn_has_removed_them() -> None:
    X, y = datasets.make_classification(300, 8, n_redundant=0, flip_y=0.3, random_state=0)
    free = linear_model.LogisticRegression(C=1e9, tol=1e-8).fit(X, y)
    assert_same(clone(ml.LogisticRegression(None, C=0.01, tol=1e-8)).fit(*chunked(X, y)), free, "coef_")
    usual = ml.LogisticRegression(penalty="l2", n_jobs=2).fit(*chunked(X, y))
    assert_same(usual, linear_model.LogisticRegression().fit(X, y), "coef_")
    search = GridSearchCV(ml.LogisticRegression(tol=1e-8), {"C": [1e-6], "penalty": ["l2", None]}, cv=2).fit(
        X, y
    )
    assert_same(search.best_estimator_, free, "coef_")
    sparse = ml.LogisticRegression("l1", C=0.02, solver="saga")
    assert (sparse.fit(X, y).coef_ == 0).sum() >= 5
    with pytest.raises(ValueError, match="cannot combine chunked arrays"):
        ml.LogisticRegression("l1").fit(*chunked(X, y))


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")  # as above
@pytest.mark.parametrize(("penalty", "zeros"), [("l1", True), ("l2", False), (None, False)])
def test_a_model_that_was_pickled_with_a_penalty_is_refitted_with_it(
    penalty: str | None, zeros: bool
) -> None:
    X, y = datasets.make_classification(300, 8, n_redundant=0, flip_y=0.3, random_state=0)
    model = object.__new__(ml.LogisticRegression)
    # The state as scikit-learn 1.7 has it.
    state = {"penalty": penalty, "l1_ratio": None, "C": 0.02, "solver": "saga", "dual": False}
    model.__setstate__({**state, "engine": None, "memory_limit": None})
    assert (model.fit(X, y).coef_ == 0).any() == zeros


def test_a_parameter_of_a_later_scikit_learn_works_with_its_default_and_is_refused_otherwise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    defaults = {**ml.LinearRegression._defaults, "positive": "deprecated", "shrinkage": "auto"}
    monkeypatch.setattr(ml.LinearRegression, "_defaults", defaults)
    monkeypatch.setattr(ml.LinearRegression, "_parameter_constraints", {})
    model, X = ml.LinearRegression(positive="deprecated"), da.asarray([[0.0], [1.0]])
    model.shrinkage = "auto"
    assert model.fit(X, [1.0, 3.0]).coef_ == pytest.approx([2])
    model.shrinkage = 0.5
    with pytest.raises(ValueError, match=r"chunked arrays with shrinkage=0\.5"):
        model.fit(X, [1.0, 3.0])


@pytest.mark.slow
@pytest.mark.usefixtures("blocks")
@pytest.mark.parametrize("load", [datasets.load_diabetes, datasets.load_linnerud, datasets.load_digits])
@pytest.mark.parametrize("fit_intercept", [True, False])
def test_linear_regression_has_the_coefficients_of_scikit_learn(load: Any, fit_intercept: bool) -> None:
    X, y = load(return_X_y=True)  # some columns of the digits are constant
    weights = np.linspace(0.5, 2, len(y))
    expected = linear_model.LinearRegression(fit_intercept=fit_intercept).fit(X, y, weights)
    for data in ([X, y, weights], chunked(X, y, weights)):
        actual = ml.LinearRegression(fit_intercept=fit_intercept).fit(*data)
        assert_same(actual, expected, "coef_", "intercept_", "rank_", "singular_")


@pytest.mark.slow
@pytest.mark.usefixtures("blocks")
@pytest.mark.parametrize("wanted", [None, 2, 0.9])
def test_components_are_those_of_scikit_learn(wanted: Any) -> None:
    X, _ = datasets.load_wine(return_X_y=True)
    expected = decomposition.PCA(wanted, svd_solver="full", whiten=True).fit(X)
    actual = ml.PCA(wanted, whiten=True).fit(*chunked(X))
    assert_same(actual, expected, "components_", "explained_variance_", "noise_variance_", "n_components_")
    parts = actual.transform(*chunked(X))
    np.testing.assert_allclose(parts, expected.transform(X), atol=1e-6)
    np.testing.assert_allclose(
        actual.inverse_transform(parts), expected.inverse_transform(expected.transform(X))
    )


@pytest.mark.usefixtures("blocks")
def test_partial_fits_of_a_scaler_accumulate_and_skip_nan() -> None:
    X, _ = datasets.load_wine(return_X_y=True)
    X[::7, 1] = np.nan
    X[:, 2] = 0.1  # a constant column must not be scaled by its rounding error
    expected = preprocessing.StandardScaler().fit(X)
    actual = ml.StandardScaler()
    for part in (X[:100], X[100:]):
        actual.partial_fit(*chunked(part))
    assert_same(actual, expected, "mean_", "var_", "scale_", "n_samples_seen_")
    scaled = actual.transform(*chunked(X))
    np.testing.assert_allclose(scaled, expected.transform(X), atol=1e-9)
    np.testing.assert_allclose(actual.inverse_transform(scaled), X)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [ml.LogisticRegression(), ml.LinearRegression(), ml.PCA(), ml.StandardScaler()], ids=repr
)
def test_scikit_learn_accepts_the_class(model: Any) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        check_estimator(model, on_skip=None)


@pytest.mark.parametrize("model", [ml.KMeans(2), ml.PCA(2), ml.StandardScaler()])
def test_transform_returns_a_data_frame_after_set_output(model) -> None:
    X, _ = datasets.make_blobs(100, 3, random_state=0)
    model = clone(model).set_output(transform="pandas").fit(*chunked(X))
    actual, expected = model.transform(*chunked(X)), model.transform(X)
    assert list(actual.columns) == list(expected.columns)
    np.testing.assert_allclose(actual, expected)


def test_a_pipeline_learns_text_labels_of_the_rows_that_a_mask_selects() -> None:
    X, y = datasets.load_breast_cancer(return_X_y=True)
    names, chosen = np.array(["good", "bad"])[y], X[:, 0] > 12
    expected = make_pipeline(preprocessing.StandardScaler(), linear_model.LogisticRegression())
    expected.fit(X[chosen], names[chosen])
    rows, labels = chunked(X, names)
    actual = make_pipeline(ml.StandardScaler(), ml.LogisticRegression())
    actual.fit(rows[rows[:, 0] > 12], labels[rows[:, 0] > 12])
    predicted = actual.predict(rows)
    assert isinstance(predicted, da.Array)
    np.testing.assert_array_equal(predicted, expected.predict(X))


def test_a_refit_does_not_change_earlier_lazy_predictions() -> None:
    X = da.asarray([[0.0], [1.0]])
    model = ml.LinearRegression().fit(X, [0.0, 1.0])
    predicted = model.predict(X)
    model.fit(X, [5.0, 5.0])
    np.testing.assert_allclose(predicted, [0, 1], atol=1e-12)


class File:
    """Counts how often each row is read."""

    def __init__(self, elements: Any) -> None:
        self.elements, self.shape, self.dtype = elements, elements.shape, elements.dtype
        self.reads = np.zeros(len(elements), int)

    def __getitem__(self, part: Any) -> Any:
        self.reads[part[0]] += 1
        return self.elements[part]


def test_a_pass_reads_each_row_of_a_file_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_rows, "_BLOCK", 10_000)
    file = File(np.random.default_rng(0).normal(size=(10_000, 4)))
    X = da.from_array(file, (700, 4))
    ml.LinearRegression().fit(X, np.arange(10_000))
    assert set(file.reads) == {1}
    scaler = ml.StandardScaler().fit(X)
    ml.PCA().fit(scaler.transform(X))
    assert set(file.reads) == {3}
    # The last column has the labels.
    ml.LinearRegression().fit(X[:, :3], X[:, 3] > 0)
    assert set(file.reads) == {4}


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [ml.LogisticRegression(), ml.KMeans(2, n_init=1, max_iter=3, random_state=0)]
)
def test_a_fit_reads_a_file_once_if_it_fits_into_memory(model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_rows, "_BLOCK", 100_000)
    monkeypatch.setattr(_clusters, "_SAMPLE", 10_000)
    fits, reads = [], []
    for free in (1 << 30, 100_000):
        monkeypatch.setattr(_rows, "free_memory", lambda free=free: free)
        file = File(np.random.default_rng(0).normal(size=(10_000, 4)))
        rows = da.from_array(file, (700, 4))
        fitted = clone(model).fit(rows[:, :3], rows[:, 3] > 0)
        reads.append(file.reads.max())
        fits.append(fitted.coef_ if hasattr(fitted, "coef_") else fitted.cluster_centers_)
    assert reads[0] == 1 < reads[1]
    np.testing.assert_allclose(*fits)


def test_rows_are_not_kept_beyond_the_memory_limit() -> None:
    file = File(np.random.default_rng(0).normal(size=(400_000, 4)))
    with _rows.Rows(da.from_array(file, (10_000, 4)), memory_limit="16 MB", keeps=True) as rows:
        assert rows.total(len) == rows.total(len) == 400_000
    assert file.reads.min() == 2


@pytest.mark.usefixtures("blocks")
def test_fitted_clusters_do_not_need_their_file() -> None:
    file = File(datasets.load_iris().data)
    train, _ = ml.train_test_split(da.from_array(file, (40, 4)), random_state=0)
    model = ml.KMeans(3, random_state=0).fit(train)
    wanted = model.predict(train.compute())
    del file.elements
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(model)).labels_, wanted)


def test_shuffled_rows_are_read_in_the_order_of_their_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_rows, "_BLOCK", 1000)
    X, y = datasets.load_diabetes(return_X_y=True)
    numbers, _, train, _, targets, _ = ml.train_test_split(*chunked(np.arange(len(y)), X, y), random_state=0)
    scaled = ml.StandardScaler().fit_transform(train)
    assert (np.diff(_rows.Rows(scaled, numbers).arrays[1].compute()) > 0).all()
    expected = preprocessing.StandardScaler().fit_transform(train.compute())
    np.testing.assert_allclose(scaled, expected, atol=1e-10)
    model = ml.LinearRegression().fit(scaled, targets)
    assert_same(model, linear_model.LinearRegression().fit(expected, targets.compute()), "coef_")
    weight = numbers.compute()
    assert ml.accuracy_score(targets > 0, numbers < 99, sample_weight=weight) == pytest.approx(
        np.average(weight < 99, weights=weight)
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.DataConversionWarning")
@pytest.mark.usefixtures("blocks")
@pytest.mark.parametrize(
    "model", [ml.LogisticRegression(tol=0.01), ml.LinearRegression(), ml.KMeans(3, n_init=1), ml.PCA(2)]
)
def test_score_accepts_the_same_data_as_fit(model: Any) -> None:
    X, y = datasets.load_iris(return_X_y=True)
    weight, (rows, labels) = np.arange(150.0), chunked(X, y)
    keep, is_weighted = rows[:, 0] > 5, not isinstance(model, ml.PCA)
    cases = [
        (rows, labels),
        (rows[keep], labels[keep]),
        (X, labels),
        (rows, list(y)),
        (rows, labels[:, None]),
        *[(X, y, da.from_array(weight, 40)), (rows[keep], labels[keep], labels[keep] + 1.0)] * is_weighted,
        *[(rows, y.astype(str).astype(object))] * isinstance(model, ml.LogisticRegression),
        *[(rows, rows[:, :2] ** 2), (rows, y * 0)] * isinstance(model, ml.LinearRegression),
    ]
    for data in cases:
        fitted = clone(model).fit(*data)
        assert fitted.score(*data) == pytest.approx(fitted.score(*da.compute(*data)))
    if is_weighted:
        assert fitted.fit(rows, labels, 2.0).score(rows, labels, 2.0) == pytest.approx(
            fitted.score(X, y, y * 0 + 2.0)
        )


@pytest.mark.slow
@pytest.mark.timeout(600)  # the workers import scikit-learn, which takes long on a busy machine
@pytest.mark.skipif(sys.platform != "linux", reason="the pool's tests of processes run on Linux")
def test_a_pool_computes_the_same_bits() -> None:
    X, y = datasets.load_iris(return_X_y=True)
    with coterie.Pool(2) as pool:
        models = [
            ml.LogisticRegression(solver="newton-cholesky", engine=engine).fit(*chunked(X, y))
            for engine in (None, pool)
        ]
    np.testing.assert_array_equal(models[0].coef_, models[1].coef_)
    loaded = pickle.loads(pickle.dumps(models[1]))
    assert (loaded.engine, models[1].engine) == (None, pool)
    np.testing.assert_array_equal(loaded.predict(X), models[0].predict(X))


def test_a_split_of_chunked_arrays_has_the_rows_that_scikit_learn_chooses_in_its_order() -> None:
    X, y = datasets.load_iris(return_X_y=True)
    parts = ml.train_test_split(X, y, stratify=y, random_state=0)
    for mine, theirs in zip(
        ml.train_test_split(*chunked(X, y), stratify=y, random_state=0), parts, strict=True
    ):
        np.testing.assert_array_equal(mine, theirs)


X, Y = da.ones((10, 2), chunks=3), da.arange(10) % 2


@pytest.mark.parametrize(
    ("learn", "message"),
    [
        (lambda: ml.LogisticRegression(solver="saga").fit(X, Y), "solver='saga'; values that work: 'lbfgs'"),
        (lambda: ml.LinearRegression(positive=True).fit(X, Y), "positive=True"),
        (lambda: ml.PCA("mle").fit(X), "n_components='mle'"),
        (lambda: ml.PCA(3).fit(X), "between 0 and min"),
        (lambda: ml.KMeans(11).fit(X), "n_samples=10 should be >= n_clusters=11"),
        (lambda: ml.LogisticRegression().fit(X, Y * 0), "only one class"),
        (lambda: ml.LogisticRegression().fit(X / 0, Y), "X contains infinity"),
        (lambda: ml.LinearRegression().fit(X, Y[1:]), "inconsistent numbers of samples"),
        (lambda: ml.LinearRegression().fit(X, Y, -Y), "weights are negative"),
        (lambda: ml.LogisticRegression().fit(X, Y / 3), "Unknown label type"),
        (lambda: ml.accuracy_score(Y, [1]), "the same shape"),
        (lambda: ml.LinearRegression(memory_limit=-5).fit(X, Y), "memory_limit must be greater than 0"),
        (lambda: ml.LinearRegression().fit(X, Y / 0), "y contains"),
    ],
)
def test_unsupported_arguments_and_invalid_data_are_refused(learn: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        learn()


def test_float32_converges_and_stays_float32() -> None:
    X = np.random.default_rng(0).normal(size=(400, 6)) * [1, 2, 3, 0.5, 1, 1] + [0, 1, 0, 5, 0, -3]
    y = X @ np.arange(6) > np.random.default_rng(1).normal(size=400)
    (rows,) = chunked(X.astype(np.float32))
    # A ConvergenceWarning would fail the test.
    model = ml.LogisticRegression(solver="newton-cholesky", tol=1e-8).fit(rows, y)
    assert model.n_iter_[0] < 20
    assert ml.LinearRegression().fit(rows, y).predict(rows).dtype == np.float32


def test_a_fit_that_does_not_converge_warns() -> None:
    X, y = datasets.load_breast_cancer(return_X_y=True)
    with pytest.warns(ConvergenceWarning, match="max_iter=5") as caught:
        ml.LogisticRegression(max_iter=5).fit(X, y)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.slow
def test_concurrent_fits_restore_the_number_of_blas_threads() -> None:
    before = threadpool_info()
    X, y = chunked(*datasets.make_classification(random_state=0))
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: ml.LogisticRegression().fit(X, y), range(40)))
    assert threadpool_info() == before


@pytest.mark.parametrize("kind", [ml.KMeans, ml.PCA, ml.StandardScaler])
def test_infinite_samples_are_refused(kind):
    X = np.random.default_rng(0).normal(size=(100, 3))
    X[70, 1] = np.inf
    with pytest.raises(ValueError, match="inf"):
        kind().fit(*chunked(X))


def test_a_warm_start_a_column_of_labels_and_a_single_weight_work():
    X, y = datasets.load_iris(return_X_y=True)
    model = ml.LogisticRegression(solver="newton-cholesky", tol=1e-8, warm_start=True)
    with pytest.warns(DataConversionWarning, match="column-vector"):
        model.fit(*chunked(X, y[:, None]), sample_weight=2.0)
    assert_same(
        model, linear_model.LogisticRegression(solver="newton-cholesky", tol=1e-8, C=2).fit(X, y), "coef_"
    )
    first = model.n_iter_[0]
    assert model.fit(*chunked(X, y), sample_weight=2.0).n_iter_[0] < first


def test_splits_and_scores_accept_chunked_and_numpy_arrays_together():
    X, y = datasets.load_iris(return_X_y=True)
    rows, labels = chunked(X, y)
    _, _, _, tested = ml.train_test_split(rows, list(y), stratify=labels, test_size=30, random_state=0)
    assert np.bincount(tested).tolist() == [10, 10, 10]
    assert ml.accuracy_score(y, y * 0) == pytest.approx(1 / 3)
    assert ml.accuracy_score(labels, y * 0, normalize=False, sample_weight=y + 2) == 100


@pytest.mark.parametrize(
    "name", ["StandardScaler", "PCA", "LinearRegression", "LogisticRegression", "KMeans"]
)
def test_a_fit_never_converts_all_rows_to_one_array(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    X, y = chunked(*datasets.load_iris(return_X_y=True))
    monkeypatch.setattr(da.Array, "__array__", lambda *_, **__: pytest.fail("all rows were loaded"))
    model = getattr(ml, name)(**({"max_iter": 1000} if name == "LogisticRegression" else {}))
    (model.fit_transform if hasattr(model, "transform") else model.fit)(X, y)
    assert model.n_features_in_ == 4
