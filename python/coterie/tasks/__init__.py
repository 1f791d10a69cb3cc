"""Background tasks: `Tasks` registers functions, `Task.enqueue` returns a `Job`, and `coterie worker` runs it."""

# The rules of jobs are a state machine in Rust, `src/core/store/queue`. This package encodes calls, runs functions, and
# sends that machine its commands. Its directories say where the code mainly runs. At its top, a module imports only from
# its own row and later ones:
#
#   _testing   in a test, which runs the jobs itself
#   _worker    in a worker's main process
#   _program   in the program that enqueues jobs
#   _process   in a process that a worker has started for jobs
#
# The modules beside them are shared. `_store` has the registered functions, and sends the commands with
# `_cluster/recipes/queues`.
#
# The way of a job, which is one enqueued call of a task:
#
# 1. `_program/task.py`: `Task.enqueue` has `_program/batches.py` encode the call with `_values.py`, and store it.
# 2. `_worker/worker.py` runs `job_loop.py`, which has `settling.py` take the job, and `processes.py` send it to a process.
# 3. `_process/main.py` receives it, `running.py` calls the function, and `protocol.py` notes the outcome in shared memory.
# 4. `_worker/settling.py` stores that outcome. The same command takes the next job.
# 5. `_program/job.py`: `Job.result` waits for that end with `_waiting_sync.py`, and `_states.py` decodes the result.

from typing import TYPE_CHECKING

from coterie._base import exports
from coterie._cluster.recipes.queues.survey import TaskCounts
from coterie.tasks._process.current import RunningJob, current_job
from coterie.tasks._process.running import Fail, Postpone
from coterie.tasks._program.api import Tasks
from coterie.tasks._program.job import Job
from coterie.tasks._program.task import Task
from coterie.tasks._records import Failure, JobInfo

__all__ = [
    "Fail",
    "Failure",
    "Job",
    "JobInfo",
    "Postpone",
    "RunningJob",
    "Task",
    "TaskCounts",
    "Tasks",
    "current_job",
]

# `__all__` omits these, because they can be imported only where Django is installed.
_DJANGO_NAMES = {"DjangoBackend": "coterie.django._tasks", "DjangoTestRunner": "coterie.django._test_runner"}

exports.publish_classes(__name__)

# `__getattr__` is hidden from type checkers, because it would make them accept any misspelled name.
if not TYPE_CHECKING:
    __getattr__ = exports.import_on_use(__name__, _DJANGO_NAMES)


def __dir__() -> list[str]:
    return __all__
