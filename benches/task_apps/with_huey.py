"""The jobs as huey's tasks."""

import jobs
from huey import RedisHuey

huey = RedisHuey("bench", host="127.0.0.1", port=jobs.REDIS_PORT)
enqueue = huey.task()(jobs.block)
