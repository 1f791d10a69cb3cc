"""Logs what the queue's machine has done to jobs although no try of theirs has ended."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING

from coterie._cluster.recipes.queues.messages import Notice
from coterie._cluster.recipes.queues.reasons import in_words
from coterie.tasks._texts import escape_line

if TYPE_CHECKING:
    from coterie.tasks._store import JobStore

_log = logging.getLogger("coterie.tasks")


def log_notices(store: JobStore, notices: Sequence[Notice]) -> None:
    """Log the failures and the cancellations. A lost try has an event of its own."""
    for kind, job, task, _, reason in notices:
        if kind == "failed":
            what = f"has failed, because {escape_line(in_words(reason))}"
        elif kind == "canceled":
            what = f"is canceled, because it waits for the job {reason}, which was canceled"
        elif kind == "expired":
            is_periodic = task in store.tasks and store.tasks[task].max_lateness < inf
            what = f"is canceled, because it {'is too late' if is_periodic else 'has expired'}"
        else:
            continue
        _log.warning("%s %s %s", escape_line(task or "the item"), store.public_id(job), what)
