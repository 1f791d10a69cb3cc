"""The graphs as workflows of DBOS, which is a library: the importing process runs them.

A job is either a step, which stays in its workflow's process, or a workflow on a queue, which any process can take.
"""

import asyncio
import functools
import os

import graph_jobs
from dbos import DBOS

URL = f"postgresql://test@127.0.0.1:{os.environ['BENCH_POSTGRES_PORT']}/postgres"
# Seconds between polls of the queue and of a result, instead of one. Shorter ones cost more than they save.
QUEUE_POLL = 0.01
RESULT_POLL = 0.005

increment_step = DBOS.step()(graph_jobs.increment)
total_step = DBOS.step()(graph_jobs.total)
increment_workflow = DBOS.workflow()(graph_jobs.increment)
square_workflow = DBOS.workflow()(graph_jobs.square)
runner = asyncio.Runner()
open_queue = functools.cache(
    lambda: DBOS.register_queue("jobs", worker_concurrency=graph_jobs.SLOTS, polling_interval_sec=QUEUE_POLL)
)


@DBOS.workflow()
def chain(count: int) -> int:
    number = 0
    for _ in range(count):
        number = increment_step(number)
    return number


@DBOS.workflow()
async def gather_steps(count: int) -> int:
    squares = []
    for start in range(0, count, graph_jobs.SLOTS):
        numbers = range(count)[start : start + graph_jobs.SLOTS]
        squares += await asyncio.gather(*(DBOS.run_step_async(None, graph_jobs.square, n) for n in numbers))
    return await DBOS.run_step_async(None, graph_jobs.total, squares)


def join(count: int) -> int:
    return runner.run(gather_steps(count))


@DBOS.workflow()
def await_each(count: int) -> int:
    number = 0
    for _ in range(count):
        handle = DBOS.enqueue_workflow("jobs", increment_workflow, number)
        DBOS.wake_queue("jobs")
        number = handle.get_result(polling_interval_sec=RESULT_POLL)
    return number


@DBOS.workflow()
def await_all(count: int) -> int:
    handles = [DBOS.enqueue_workflow("jobs", square_workflow, number) for number in range(count)]
    return total_step([handle.get_result(polling_interval_sec=RESULT_POLL) for handle in handles])


def queued_chain(count: int) -> int:
    open_queue()
    return await_each(count)


def queued_join(count: int) -> int:
    open_queue()
    return await_all(count)


# DBOS has no admin server, and contacts its makers only with a key or an enterprise feature.
DBOS(config={"name": "bench", "system_database_url": URL, "enable_otlp": False})
DBOS.launch()
