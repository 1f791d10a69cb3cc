"""Notes the jobs that tests enqueue, from the import on. A drain takes only those from a real store."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Sequence

from coterie._cluster.recipes.queues.enqueue_listeners import enqueue_listeners
from coterie.tasks import _framework as framework

#: For the prefix of each queue, the ids of the items that this process has enqueued in tests, oldest first.
tested_items = defaultdict[bytes, dict[str, None]](dict)


def is_testing() -> bool:
    """Return whether pytest, unittest or the framework runs tests in this process."""
    if _IS_IMPORTED_UNDER_PYTEST or _is_pytest_running():
        return True
    if "unittest" not in sys.modules:
        return False
    from coterie._base.borrowed.stdlib import is_unittest_running  # it loads multiprocessing

    return is_unittest_running() or framework.is_testing()


def _is_pytest_running() -> bool:
    # The programs that a test starts inherit the variables. Before version 8.2, pytest sets only the second.
    return "pytest" in sys.modules and ("PYTEST_VERSION" in os.environ or "PYTEST_CURRENT_TEST" in os.environ)


def _remember_if_tested(prefix: bytes, ids: Sequence[str], cause: str) -> None:
    # Any command may add the handler of another process's job.
    if is_testing() and (not cause or cause in tested_items[prefix]):
        tested_items[prefix].update(dict.fromkeys(ids))


# A test may clear the environment.
_IS_IMPORTED_UNDER_PYTEST = _is_pytest_running()
enqueue_listeners.append(_remember_if_tested)
