"""Trains models with three packages that use OpenMP, here and in workers. Prints each pool's size and how it started."""

import re
import string

import lightgbm
import numpy as np
import threadpoolctl
import torch
from sklearn.ensemble import HistGradientBoostingRegressor

import coterie

X = np.random.default_rng(0).random((20_000, 20))
y = X.sum(axis=1)


def train():
    options = {"verbose": -1, "num_threads": 2, "deterministic": True, "force_row_wise": True}
    booster = lightgbm.train(options, lightgbm.Dataset(X, y), 3)
    trees = HistGradientBoostingRegressor(max_iter=3, random_state=0).fit(X, y)
    weights = torch.ones(20, 20, dtype=torch.float64, requires_grad=True)
    (torch.from_numpy(X) @ weights).sin().mean().backward()
    return np.concatenate([booster.predict(X[:20]), trees.predict(X[:20]), weights.grad[0].numpy()])


def task(_):
    return getattr(string, "START", "imported"), train(), torch.__config__.parallel_info()


def thread_counts():
    return torch.get_num_threads(), threadpoolctl.threadpool_info()


if __name__ == "__main__":
    string.START = "forked"
    torch.set_num_threads(3)
    expected = train()
    counts = thread_counts()
    for size in (1, 2):
        with coterie.Pool(size, blas_threads=size) as pool:
            starts, results, reports = zip(*pool.map(task, range(2)), strict=True)
        print(size, *set(starts))
        assert set(re.findall(r"get_(?:max|num)_threads\(\) : (\d+)", "".join(reports))) == {str(size)}
        np.testing.assert_allclose([*results, train()], [expected] * 3)
        assert thread_counts() == counts
