"""The jobs as dramatiq's actors."""

import dramatiq
import jobs
from dramatiq import middleware, results
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results.backends import RedisBackend

address = {"host": "127.0.0.1", "port": jobs.REDIS_PORT}
storing = results.Results(backend=RedisBackend(**address), store_results=True)
chain = [middleware.AsyncIO(), middleware.TimeLimit(), middleware.Retries(), storing]
dramatiq.set_broker(RedisBroker(middleware=chain, **address))
block = dramatiq.actor(jobs.block)
suspend = dramatiq.actor(jobs.suspend)


def enqueue(seconds: float) -> None:
    (suspend if seconds else block).send(seconds)
