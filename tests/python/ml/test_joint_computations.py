"""One call of an estimator is one computation: a user's function runs once for each block."""

import numpy as np
import pytest

import coterie.array as da
from coterie import ml
from coterie.ml import _rows
from support.in_process_engine import InProcess


@pytest.fixture
def table(tmp_path):
    """Rows from a function that fails if it is called for a block again."""

    def draw(block, block_id):
        (tmp_path / str(block_id[0])).touch(exist_ok=False)
        return np.random.default_rng().normal(size=block.shape)

    return da.zeros((2000, 3), chunks=(500, 3)).map_blocks(draw, dtype=float)


@pytest.fixture(params=["memory", "a file", "a cluster"])
def settings(request, monkeypatch):
    monkeypatch.setattr(_rows, "_BLOCK", 8000)
    return {"memory": {}, "a file": {"memory_limit": 80_000}, "a cluster": {"engine": InProcess()}}[
        request.param
    ]


@pytest.mark.parametrize("is_selected", [False, True])
def test_samples_and_labels_belong_together(table, settings, is_selected):
    x = table[table[:, 1] > -1] if is_selected else table
    model = ml.LogisticRegression(**settings).fit(x, x[:, 0] > 0)
    assert model.coef_[0, 0] > 10 * np.abs(model.coef_[0, 1:]).max()


def test_clusters_label_the_rows_that_they_were_fitted_to(table, settings):
    labels = ml.KMeans(2, random_state=0, **settings).fit(table).labels_
    assert set(labels.compute()) == {0, 1}


def test_rows_of_unknown_length_are_found_together(table):
    x = table.map_blocks(lambda block: block[block[:, 0] > 0], chunks=((np.nan,) * 4, (3,)), dtype=float)
    model = ml.LinearRegression().fit(x[:, :2], 2 * x[:, 1])
    np.testing.assert_allclose(model.coef_, [0, 2], atol=1e-9)
