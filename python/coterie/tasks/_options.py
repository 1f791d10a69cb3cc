"""The options of a job, which both an enqueue and a schedule have."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple


class JobOptions(NamedTuple):
    """The checked arguments of `Task.options`."""

    priority: int | None = None
    delay: float | datetime = 0.0
    #: The name of the task and the user's key, as JSON.
    key: str | None = None
    unique_for: float | None = None
    line: str | None = None
    expires: float | datetime | None = None
    allow_failures: bool = False
    group: str = ""
