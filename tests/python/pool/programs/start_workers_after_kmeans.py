"""Runs KMeans here and then in each kind of worker. Prints whether the workers were forked and found the same labels."""

import asyncio
import string

import numpy as np
import threadpoolctl
from sklearn.cluster import KMeans

import coterie
from coterie import aio, bag
from coterie.tasks import Tasks

X = np.random.default_rng(0).integers(0, 2, (5000, 1)) * 9.0


def fit(_=None):
    with threadpoolctl.threadpool_limits(2, user_api="openmp"):
        labels = KMeans(2, init=[[0.0], [9.0]], n_init=1).fit_predict(X)
    return getattr(string, "START", "imported"), np.array_equal(labels * 9.0, X[:, 0])


def pool():
    with coterie.Pool(2) as workers:
        return workers.map(fit, range(4))


def replacements():
    with coterie.Pool(1, maxtasksperchild=1) as workers:
        fit()
        return workers.map(fit, range(3), chunksize=1)


def executor():
    with coterie.Executor(2) as workers:
        fit()  # an executor starts its workers at the first call
        return list(workers.map(fit, range(4)))


def async_pool():
    async def main():
        async with aio.Pool(2) as workers:
            return await workers.map(fit, range(4))

    return asyncio.run(main())


def bags():
    return bag.from_sequence(range(4), npartitions=2).map(fit).compute()


def jobs():
    with coterie.connect("memory:") as client:
        tasks = Tasks("fits", client)
        task = tasks.task(fit)
        enqueued = [task.enqueue(), task.enqueue()]
        tasks.work(burst=True, concurrency=1, max_jobs=1)
        return [tuple(job.result(0)) for job in enqueued]


if __name__ == "__main__":
    string.START = "forked"
    thread_counts = threadpoolctl.threadpool_info()
    for start in (pool, replacements, executor, async_pool, bags, jobs):
        assert fit() == ("forked", True)
        print(start.__name__, *set(start()))
    assert threadpoolctl.threadpool_info() == thread_counts
