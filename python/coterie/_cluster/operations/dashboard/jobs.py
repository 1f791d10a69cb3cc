"""Describes single jobs for the page. This module decides which of their values leave the process.

It parses JSON, and so neither unpickles nor imports anything. `tasks/_values.py` describes what is stored.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import time
from typing import Any

from coterie._cluster.operations.dashboard.reader import Row, shown, shown_text
from coterie._cluster.recipes.queues.messages import JobDetails
from coterie._cluster.recipes.queues.reasons import (
    CONSUMER_LOST,
    DEPENDS_ON,
    TAGGED_RESULT,
    WORKER_LOST,
    in_words,
)

# The most characters of arguments, a message or a progress, and of a traceback.
VALUE_MAX = 2000
_TRACE_MAX = 16_000
# The most numbers of a progress that are shown without its text.
_NUMBERS_MAX = 4
# The reason of a failure may be any text. Only a start that is named like an exception counts as a type.
_EXCEPTION = re.compile(r"[A-Z]\w*(Error|Exception)(?=:|$)")
# The causes of failures without an exception, by the start of the reason that Coterie stores.
_CAUSES = {
    DEPENDS_ON: "a job that it depends on has failed",
    WORKER_LOST: "its worker was lost",
    CONSUMER_LOST: "its consumer was lost",
}


def job_row(item: JobDetails) -> Row:
    """Return what identifies a job, or an item that is no job."""
    return {"id": shown_text(item.id), "task": shown_text(item.task), "try": item.tries}


def running_row(item: JobDetails, *, shows_values: bool) -> Row:
    """Return a running job. Without `shows_values`, only the numbers of its progress are included."""
    row = job_row(item) | {"seconds": item.started and max(time.time() - item.started, 0)}
    if item.progress:
        value = _parsed(item.progress.removeprefix(TAGGED_RESULT))
        row["progress"] = _json_text(value) if shows_values else " · ".join(_numbers_in(value)) or "reported"
    return row | ({"arguments": _arguments(item)} if shows_values else {})


def failure_row(item: JobDetails, *, shows_values: bool) -> Row:
    """Return a failed job."""
    last_try = parsed if isinstance(parsed := _parsed(item.last_try), dict) else {}
    reason = in_words(item.error)
    finished = last_try.get("finished")
    row = job_row(item) | {
        "time": finished if _is_number(finished) else None,
        "error": shown_text(str(last_try.get("error") or _cause(reason)).removeprefix("builtins.")),
    }
    if shows_values:
        row["arguments"] = _arguments(item)
        row["message"] = shown_text(reason, VALUE_MAX)
        lines = str(last_try.get("trace") or "")[-_TRACE_MAX:].rstrip().split("\n")
        row["traceback"] = "\n".join(shown_text(line, _TRACE_MAX) for line in lines)
    return row


def _cause(reason: str) -> str:
    if exception := _EXCEPTION.match(reason):
        return exception[0]
    return next((cause for start, cause in _CAUSES.items() if reason.startswith(start)), "")


def _arguments(item: JobDetails) -> str:
    match _parsed(item.call) if item.task else None:
        case {"args": list(args), "kwargs": dict(kwargs)}:
            words = [*map(_json_text, args), *(f"{name}={_json_text(it)}" for name, it in kwargs.items())]
            return shown_text(f"({', '.join(words)})", VALUE_MAX)
        case _:
            return shown(item.call, VALUE_MAX)


def _numbers_in(progress: object) -> list[str]:
    """Return a number, or those in a list, a tuple or the values of a dict. Keys that begin with a tilde are tags."""
    match progress:
        case list(values) | {"~tuple": list(values)}:
            pass
        case dict():
            values = [*progress.values()]
        case _:
            values = [progress]
    return [f"{round(it, 3):,}"[:20] for it in values if _is_number(it)][:_NUMBERS_MAX]


def _is_number(value: object) -> bool:
    return type(value) is int or (type(value) is float and math.isfinite(value))


def _json_text(value: object) -> str:
    return shown_text(json.dumps(value, ensure_ascii=False), VALUE_MAX)


def _parsed(data: bytes) -> Any:
    with contextlib.suppress(ValueError, RecursionError):
        return json.loads(data)
    return None
