"""Results and errors do not depend on dtypes, units or offsets. The oracle is scikit-learn on plain doubles."""

# ruff: noqa: N803, N806 - X is scikit-learn's name for the samples
from __future__ import annotations

import itertools
import warnings
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn import cluster, decomposition, linear_model, metrics, preprocessing
from sklearn.base import clone

import coterie.array as da
from coterie import ml
from coterie.ml import _clusters, _rows

RANDOM = np.random.default_rng(0)
COUNT = 600
CLASSES = RANDOM.integers(3, size=COUNT)
# Small whole numbers, which every dtype holds exactly.
ROWS = (RANDOM.normal(size=(COUNT, 3)) * 6 + np.eye(3)[CLASSES] * 14 + 40).round()
TARGETS = (ROWS @ [0.5, -0.25, 0.75] + RANDOM.normal(size=COUNT)).round()
WEIGHTS = RANDOM.integers(0, 120, COUNT).astype(float)
DTYPES = ["?", "u1", "i1", "i8", "f2", "f4", ">f4", "f8", "O"]
START = np.eye(3) * 14.3 + [40.1, 39.7, 40.23]
# For each estimator: scikit-learn's class, the settings, the labels, the attributes, and the method for new rows.
MODELS: dict[str, tuple[Any, dict[str, Any], Any, list[str], str]] = {
    "StandardScaler": (preprocessing.StandardScaler, {}, None, ["var_", "scale_"], "transform"),
    "PCA": (
        decomposition.PCA,
        {"svd_solver": "full"},
        None,
        ["components_", "singular_values_"],
        "transform",
    ),
    "KMeans": (cluster.KMeans, {"n_clusters": 3, "n_init": 1, "tol": 0}, None, ["inertia_"], "transform"),
    "LinearRegression": (linear_model.LinearRegression, {}, TARGETS, ["coef_", "rank_"], "predict"),
    "LogisticRegression": (
        linear_model.LogisticRegression,
        {"tol": 1e-7, "max_iter": 999},
        CLASSES,
        ["coef_"],
        "predict_proba",
    ),
}
WEIGHTED = [name for name in MODELS if name != "PCA"]


@pytest.fixture(autouse=True)
def many_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_rows, "_IN_CACHE", 5000)
    monkeypatch.setattr(_clusters, "_SAMPLE", 5000)


def chunked(array: Any) -> Any:
    return None if array is None else da.from_array(np.asarray(array), 250)


def fitted(kind: Any, name: str, X: Any, y: Any, weights: Any, offset: Any = 0) -> Any:
    model = kind(**MODELS[name][1])
    if name == "KMeans":
        model.set_params(init=START + offset)
    if kind is linear_model.LogisticRegression:
        model.set_params(solver="newton-cholesky")
    return model.fit(X, y) if weights is None else model.fit(X, y, sample_weight=weights)


def assert_like_plain(name: str, X: Any, weights: Any, offset: Any = 0) -> None:
    """Fit rows in memory and in chunks, and compare with a fit of the same rows as doubles without their offset."""
    theirs, _, y, attributes, method = MODELS[name]
    plain = X.astype(float) - offset
    plain_weights = None if weights is None else weights.astype(float)
    expected = fitted(theirs, name, plain, y, plain_weights)
    wanted = getattr(expected, method)(plain)
    is_single = X.dtype == np.float32
    # A mean or a center in single precision is rounded as the rows are.
    error = 2e-3 + 4 * float(np.spacing(np.float32(np.max(offset)))) * is_single
    for given in (lambda array: array, chunked):
        with warnings.catch_warnings():
            if is_single:  # its gradients are too coarse for this `tol`
                warnings.filterwarnings("ignore", "lbfgs failed to converge")
            model = fitted(getattr(ml, name), name, given(X), given(y), given(weights), offset)
        for attribute in attributes:
            np.testing.assert_allclose(getattr(model, attribute), getattr(expected, attribute), 2e-3, 1e-3)
        np.testing.assert_allclose(getattr(model, method)(given(X)), wanted, 1e-3, error)
        if name == "KMeans":
            assert np.mean(np.asarray(model.predict(given(X))) == expected.predict(plain)) > 0.99
        if hasattr(model, "score"):
            score = model.score(*map(given, (X, y, weights)[: 2 + (weights is not None)]))
            assert score == pytest.approx(
                expected.score(*(plain, y, plain_weights)[: 2 + (weights is not None)]), 3e-3
            )


@pytest.mark.slow
@pytest.mark.parametrize("dtype", DTYPES[1:])
@pytest.mark.parametrize("name", MODELS)
def test_the_dtype_of_the_rows_changes_nothing(name: str, dtype: str) -> None:
    assert_like_plain(name, ROWS.astype(dtype), None)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", WEIGHTED)
def test_the_dtype_of_the_weights_changes_nothing(name: str, dtype: str) -> None:
    assert_like_plain(name, ROWS + 2000, WEIGHTS.astype(dtype), 2000)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(("dtype", "offset"), [("f4", 1e5), ("f8", 1.7e9), ("i8", [0, -1e11, 2000])])
@pytest.mark.parametrize("name", MODELS)
def test_offsets_of_the_columns_change_nothing(name: str, dtype: str, offset: Any) -> None:
    weights = WEIGHTS.astype("u1") if name in WEIGHTED else None
    assert_like_plain(name, (ROWS + offset).astype(dtype), weights, np.array(offset))


@pytest.mark.slow
@pytest.mark.parametrize("units", [[1e-9, 1, 1e9], [1e-12] * 3, [1e7, 1, 1]])
@pytest.mark.parametrize("weight_unit", [1e-15, 1, 1e15])
@pytest.mark.parametrize(
    "model",
    [
        ml.StandardScaler(),
        ml.LinearRegression(),
        ml.LinearRegression(fit_intercept=False),
        ml.LogisticRegression(None, tol=1e-7),
        ml.LogisticRegression(None, solver="newton-cholesky", tol=1e-7),
    ],
    ids=repr,
)
@pytest.mark.filterwarnings("ignore::FutureWarning")  # scikit-learn is replacing `penalty`
def test_units_change_no_output(model: Any, weight_unit: float, units: list[float]) -> None:
    *_, y, _, method = MODELS[type(model).__name__]
    wanted = getattr(clone(model).fit(ROWS, y, WEIGHTS), method)(ROWS)
    scaled = clone(model).fit(chunked(ROWS * units), y, chunked(WEIGHTS * weight_unit))
    np.testing.assert_allclose(getattr(scaled, method)(ROWS * units), wanted, atol=1e-4)


@pytest.mark.parametrize("unit", [1, 1e-9, 1e9])
def test_one_hot_and_constant_columns_get_the_coefficients_of_least_norm(unit: float) -> None:
    X = np.column_stack([ROWS[:, 0], np.eye(3)[CLASSES], ROWS[:, 1], 3 * ROWS[:, 1], np.full(COUNT, 0.1)])
    expected = linear_model.LinearRegression().fit(X, TARGETS, WEIGHTS)
    units = [unit, *[1] * 5, unit]
    model = ml.LinearRegression().fit(chunked(X * units), TARGETS, WEIGHTS)
    np.testing.assert_allclose(model.coef_ * units, expected.coef_, atol=1e-8)
    assert model.rank_ == expected.rank_


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_an_offset_of_the_targets_changes_only_the_intercept(dtype: str) -> None:
    X = (ROWS + 20_000).astype(dtype)
    expected = linear_model.LinearRegression().fit(ROWS, TARGETS)
    model = ml.LinearRegression().fit(chunked(X), chunked(TARGETS + 1e12))
    np.testing.assert_allclose(model.coef_, expected.coef_, 1e-6)
    np.testing.assert_allclose(model.predict(X) - 1e12, expected.predict(ROWS), atol=1e-3)


@pytest.mark.parametrize("dtype", DTYPES[:-1])
def test_a_scaler_weighs_only_the_values_that_are_present(dtype: str) -> None:
    X = np.where(np.eye(3)[CLASSES], np.nan, ROWS)
    expected = preprocessing.StandardScaler().fit(X, sample_weight=WEIGHTS.astype(dtype).astype(float))
    model = ml.StandardScaler().fit(chunked(X), sample_weight=chunked(WEIGHTS.astype(dtype)))
    for name in ("mean_", "var_", "n_samples_seen_"):
        np.testing.assert_allclose(getattr(model, name), getattr(expected, name))


def spoiled(array: Any, value: object) -> Any:
    array = array.copy()
    array[COUNT // 2] = value
    return array


def labels(classes: Any) -> dict[str, Any]:
    """Return classes in the forms in which people have them, valid or not."""
    names = np.array(["ant", "bee", "wasp"])[classes]
    forms = {dtype: classes.astype(dtype) for dtype in DTYPES}
    return forms | {
        "strings": names,
        "objects": names.astype(object),
        "categories": pd.Series(names, dtype="category"),
        "nullable": pd.Series(classes, dtype="Int64"),
        "one-hot": np.eye(3, dtype=int)[classes],
        "one-hot floats": np.eye(3, dtype="f4")[classes],
        "several outputs": np.column_stack([classes, classes, classes]),
        "fractions": classes / 4,
        "nan": spoiled(classes * 1.0, np.nan),
        "infinite": spoiled(classes * 1.0, np.inf),
        "missing string": spoiled(names.astype(object), None),
        "nan among strings": spoiled(names.astype(object), np.nan),
        "too few": classes[1:],
    }


def assert_same_outcome(ours: Any, theirs: Any, *data: Any) -> None:
    """Both functions refuse the data, or give the same. Ours gets each argument in turn, and then all, in chunks."""
    forms = [[*data[:at], chunked(data[at]), *data[at + 1 :]] for at in range(len(data))]
    with warnings.catch_warnings(action="ignore"):
        try:
            wanted = theirs(*data)
        except (ValueError, TypeError):
            wanted = None
        for given in [*forms, list(map(chunked, data))]:
            if wanted is None:
                with pytest.raises((ValueError, TypeError)):
                    ours(*given)
            else:
                np.testing.assert_allclose(ours(*given), wanted, 1e-3, 1e-4)


@pytest.mark.slow
@pytest.mark.ci
def test_accuracy_is_that_of_scikit_learn_for_all_pairs_of_labels() -> None:
    pairs = itertools.product(labels(CLASSES).items(), labels(ROWS.argmax(axis=1)).items())
    for (one, true), (other, pred) in pairs:
        if {one, other} - {"one-hot"} == {"several outputs"}:
            continue  # these count as images
        if one == other or {one, other} & {"i8", "strings", "one-hot"}:
            assert_same_outcome(ml.accuracy_score, metrics.accuracy_score, true, pred)


@pytest.mark.slow
@pytest.mark.parametrize("form", labels(CLASSES))
@pytest.mark.parametrize("name", ["LinearRegression", "LogisticRegression"])
def test_labels_give_the_results_and_errors_of_scikit_learn(name: str, form: str) -> None:
    X = preprocessing.scale(ROWS)
    kinds = getattr(ml, name), MODELS[name][0]
    y = labels(CLASSES)[form]
    assert_same_outcome(*(lambda X, y, kind=kind: kind().fit(X, y).score(X, y) for kind in kinds), X, y)
    if form != "O":  # scikit-learn takes numbers that are objects in `fit`, but not in each `score`
        assert_same_outcome(*(kind().fit(X, CLASSES).score for kind in kinds), X, y)


BAD_WEIGHTS = {
    "nan": spoiled(WEIGHTS, np.nan),
    "infinite": spoiled(WEIGHTS, np.inf),
    "one negative": spoiled(WEIGHTS, -1),
    "zeros": WEIGHTS * 0,
    "zeros in a block": WEIGHTS * (np.arange(COUNT) > 300),
    "too few": WEIGHTS[1:],
    "a column": WEIGHTS[:, None],
}


@pytest.mark.slow
@pytest.mark.parametrize("form", [*BAD_WEIGHTS, "nan row", "infinite row"])
@pytest.mark.parametrize("name", WEIGHTED)
def test_invalid_numbers_give_the_errors_of_scikit_learn(name: str, form: str) -> None:
    theirs, _, y, attributes, _ = MODELS[name]
    kinds = getattr(ml, name), theirs
    X = ROWS if form in BAD_WEIGHTS else spoiled(ROWS, np.nan if form == "nan row" else np.inf)
    data = X, BAD_WEIGHTS.get(form, WEIGHTS)

    def fit(kind: Any) -> Any:
        return lambda X, weights: getattr(fitted(kind, name, X, y, weights), attributes[0])

    def score(kind: Any) -> Any:
        return lambda X, weights: fitted(kind, name, ROWS, y, None).score(X, y, weights)

    for function in (fit, score)[: 1 + hasattr(theirs, "score")]:
        assert_same_outcome(*map(function, kinds), *data)


@pytest.mark.parametrize("normalize", [True, False])
def test_weights_of_an_accuracy_count_as_doubles(normalize: bool) -> None:
    def ours(true: Any, weights: Any) -> float:
        return ml.accuracy_score(true, CLASSES % 2, normalize=normalize, sample_weight=weights)

    def theirs(true: Any, weights: Any) -> float:
        return metrics.accuracy_score(
            true, CLASSES % 2, normalize=normalize, sample_weight=weights.astype(float)
        )

    for weights in [*((WEIGHTS * 2).astype("u1").astype(dtype) for dtype in DTYPES), *BAD_WEIGHTS.values()]:
        assert_same_outcome(ours, theirs, CLASSES, weights)


def test_each_element_of_an_image_counts_in_an_accuracy() -> None:
    image = da.arange(4).reshape(2, 2)
    assert ml.accuracy_score(image, image.T) == 0.5
    assert ml.accuracy_score(image[None] > 1, image.T[None] > 1) == 0.5
