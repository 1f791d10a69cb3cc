"""The graphs as Celery's chain and chord."""

import os

import celery
import graph_jobs

url = f"redis://127.0.0.1:{os.environ['BENCH_REDIS_PORT']}"
app = celery.Celery(broker=url, backend=url)
app.conf.worker_prefetch_multiplier = 0  # no limit
app.conf.worker_enable_remote_control = False
increment = app.task(graph_jobs.increment)
square = app.task(graph_jobs.square)
total = app.task(graph_jobs.total)


def chain(count: int) -> int:
    return run(celery.chain(increment.s(0), *(increment.s() for _ in range(count - 1))))


def join(count: int) -> int:
    return run(celery.chord([square.s(number) for number in range(count)], total.s()))


def run(graph: celery.Signature) -> int:
    # By default, the caller looks at all earlier jobs whenever one ends, which takes quadratic time.
    return graph.delay().get(follow_parents=False)
