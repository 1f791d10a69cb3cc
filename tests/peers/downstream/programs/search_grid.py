"""Search a grid with scikit-learn on the joblib backend that the argument names, and print the results as JSON."""

import json
import multiprocessing
import sys
import traceback

import joblib
import sklearn
from sklearn.base import BaseEstimator, TransformerMixin
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import coterie


class FirstColumns(TransformerMixin, BaseEstimator):
    def __init__(self, count=1):
        self.count = count

    def fit(self, _samples, _labels):
        return self

    def transform(self, samples):
        return samples.iloc[:, : self.count]  # fails unless the program's configuration has arrived


def is_in_coterie_worker(*_):
    modules = [frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(None)]
    is_child = multiprocessing.parent_process() is not None
    return is_child and any(module.startswith("coterie.") for module in modules)


def main(backend):
    coterie.joblib.register()
    sklearn.set_config(transform_output="pandas")
    samples, labels = make_classification(2000, 80, shuffle=False, random_state=0)  # above joblib's 1 MB
    forest = RandomForestClassifier(5, n_jobs=2, random_state=0)
    search = GridSearchCV(
        make_pipeline(StandardScaler(), FirstColumns(), forest),
        {"firstcolumns__count": [1, 8], "randomforestclassifier__max_depth": [2, 5, "invalid"]},
        scoring={"accuracy": "accuracy", "coterie": is_in_coterie_worker},
        refit="accuracy",
        cv=3,
        error_score=-1,
        n_jobs=2,
    )
    with joblib.parallel_config(backend=backend):
        search.fit(samples, labels)
    results = {
        "share_on_coterie": search.cv_results_["mean_test_coterie"].tolist(),
        "accuracy": search.cv_results_["mean_test_accuracy"].tolist(),
        "best": search.best_params_,
        "predictions": search.predict(samples).tolist(),
    }
    print(json.dumps(results))


if __name__ == "__main__":
    main(sys.argv[1])
