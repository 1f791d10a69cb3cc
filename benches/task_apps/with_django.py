"""The jobs as tasks of Django, with Coterie's backend."""

import jobs
from django.tasks import task


@task
def block(seconds: float) -> int:
    return jobs.block(seconds)


enqueue = block.enqueue
