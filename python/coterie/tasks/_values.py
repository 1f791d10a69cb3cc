"""How arguments and results are stored: as JSON, with tags for the types that JSON lacks.

A tag is an object with one key that begins with a tilde, such as ``{"~tuple": [1, 2]}``. A dict of that shape, or with
a key that is not a string, is stored as ``{"~dict": [key, value, key, value]}``.

A job among the arguments is stored as ``{"~job": id}``. The queue's machine reads the first and the last members of a
call, and adds the member ``"rules"``; `store/scheduler/keys.rs` has their order.

A job or a result with tags begins with a mark, so that all others are read as plain JSON, which is faster.
"""

from __future__ import annotations

import base64
import functools
import json
from collections.abc import Callable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID
from zoneinfo import ZoneInfo

from coterie._base.tags import COLLECTIONS, Readers, untag
from coterie._cluster.recipes.queues.reasons import TAGGED_RESULT
from coterie._coterie import tagged_json

if TYPE_CHECKING:
    from coterie.tasks._store import JobStore

# Workers of 0.10.0 store the result of a job without this field as plain JSON.
_FORMAT = 2
_TAGGED_JOB = b'{"tagged": true, '
# Release 0.10.0 appends this to the task of a job with tags.
_TAGGED_TASK = " (for workers newer than 0.9.0)"
_JOB_TYPES = str, list, dict
_ENCODER = json.JSONEncoder(ensure_ascii=False)


class JobReference:
    """The base class of `Job`."""

    id: str
    _store: JobStore


def is_in_queue(job: JobReference, store: JobStore) -> bool:
    """Return whether a job belongs to the queue of a store."""
    return job._store.has_same_queue(store)  # noqa: SLF001 - a class of this module


def encode_job(
    task: str,
    args: Sequence[object],
    kwargs: dict[str, object],
    line: str | None,
    enqueued: float | None,
    depth: int = 0,
) -> tuple[bytes, list[JobReference]]:
    """Return the call of a job, and the jobs among its arguments.

    `depth` is the number of its ancestors. Raise `TypeError` or `ValueError` for an argument that cannot be stored.
    """
    jobs: list[JobReference] = []
    arguments, has_tags = tagged_json(
        {"args": [*args], "kwargs": kwargs}, functools.partial(_tag_argument, jobs)
    )
    head, tail = _around_arguments(task, line, enqueued, depth)
    return b"".join((_TAGGED_JOB if has_tags else b"{", head, arguments[1:-1], tail)), jobs


@functools.lru_cache(1)
def _around_arguments(task: str, line: str | None, enqueued: float | None, depth: int) -> tuple[bytes, bytes]:
    """Return the members of a call before its arguments, and those after them. They are the same in a batch."""
    head = {"task": task} if line is None else {"task": task, "line": line}
    tail = {"format": _FORMAT, **({"depth": depth} if depth else {}), "enqueued": enqueued}
    return tagged_json(head, _tag)[0][1:-1] + b", ", b", " + tagged_json(tail, _tag)[0][1:]


def plain_call(call: bytes) -> dict[str, Any]:
    """Return a call in JSON's types, without what differs between equal calls."""
    return {name: value for name, value in json.loads(call).items() if name not in ("enqueued", "rules")}


def handler_name(task: str) -> str:
    """Return the name of the task that gets the failures of another."""
    return f"{task}.on_failure"


def decoded(value: bytes, read_job: Callable[[str], object] = str) -> dict[str, Any]:
    """Return the job in the value of a queue item. Raise `ValueError` if `Task.enqueue` did not write it.

    `read_job` returns what stands for a job among the arguments, given its id.
    """
    if has_tags := value.startswith(_TAGGED_JOB):
        readers = _READERS | {"job": read_job}
        job = _from_json(value, json.JSONDecoder(object_hook=functools.partial(untag, "~", readers)))
    else:
        job = _from_json(value, _DECODER)
    if (
        not isinstance(job, dict)
        or (type(job.get("task")), type(job.get("args")), type(job.get("kwargs"))) != _JOB_TYPES
    ):
        raise ValueError("it lacks a task or its arguments")
    if has_tags:
        job["task"] = job["task"].removesuffix(_TAGGED_TASK)
    return job


def encode_result(value: object) -> bytes:
    """Return a result as it is stored, or raise `TypeError` or `ValueError`."""
    result, has_tags = tagged_json(value, _tag)
    return TAGGED_RESULT + result if has_tags else result


def decode_result(result: bytes) -> object:
    """Return the value that `encode_result` or `to_json` has encoded."""
    decoder = _TAG_DECODER if result.startswith(TAGGED_RESULT) else _DECODER
    return _from_json(result.removeprefix(TAGGED_RESULT), decoder)


def with_tags(value: object) -> Any:
    """Return a value in JSON's types alone."""
    return json.loads(tagged_json(value, functools.partial(_tag_argument, []))[0])


def to_json(value: object) -> bytes:
    """Return JSON without tags, in UTF-8. Only a lone surrogate, as in an undecodable file name, is escaped."""
    if value is None or type(value) is int:  # the encoder takes long to start
        return b"null" if value is None else b"%d" % value
    return _ENCODER.encode(value).encode(errors="backslashreplace")


def _from_json(value: bytes, decoder: json.JSONDecoder) -> object:
    """Do as `json.loads` does. For what this module writes, skip its search for the encoding and for white space."""
    try:
        result, end = decoder.raw_decode(text := value.decode())
        if end == len(text):
            return result
    except ValueError:
        pass
    return json.loads(value, object_hook=decoder.object_hook)


def _tag_argument(jobs: list[JobReference], value: Any) -> tuple[str, object]:
    if not isinstance(value, JobReference):
        return _tag(value)
    jobs.append(value)
    return "job", value.id


def _tag(value: Any) -> tuple[str, object]:
    """Return the name and the content of a value's tag. A subclass gets that of its base type."""
    for kind in type(value).__mro__:
        if kind in _WRITERS:
            return kind.__name__.lower(), _WRITERS[kind](value)
    if isinstance(value, JobReference):
        raise TypeError(
            "a task can return only one job, of its own queue, and nothing beside it: "
            "return a job that has the others as arguments, or return their ids"
        )
    raise TypeError(
        f"a job cannot carry a value of type {type(value).__qualname__}: convert it to None, a number, "
        "a str, bytes, a list, tuple, set or dict, a UUID, a Decimal, or a type of the datetime module"
    )


def _write_set(value: set[object] | frozenset[object]) -> list[object]:
    """Give the elements an order that is the same in each process, so that a retry recognizes the call."""
    return sorted(value, key=lambda each: repr(_write_set(each) if isinstance(each, frozenset) else each))


def _write_clock(kind: type[Any], value: datetime | time) -> list[object]:
    """Keep the name of a `ZoneInfo`, on which later arithmetic depends. Of any other time zone, keep the offset."""
    zone = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
    value.utcoffset()  # pandas's NaT raises here, and would otherwise arrive as the year 1
    return [kind.isoformat(value), value.fold, zone]


def _read_clock(kind: type[Any], text: str, fold: int, zone: str | None) -> object:
    value = kind.fromisoformat(text)
    return value.replace(fold=fold, tzinfo=value.tzinfo if zone is None else ZoneInfo(zone))


_WRITERS: dict[type, Callable[[Any], object]] = {
    set: _write_set,
    frozenset: _write_set,
    bytes: lambda value: base64.b64encode(value).decode(),
    UUID: UUID.__str__,
    Decimal: Decimal.__str__,
    date: date.isoformat,
    datetime: lambda value: _write_clock(datetime, value),
    time: lambda value: _write_clock(time, value),
    timedelta: lambda value: [value.days, value.seconds, value.microseconds],
}
_READERS: Readers = {
    **COLLECTIONS,
    "dict": lambda flat: dict(zip(flat[::2], flat[1::2], strict=True)),
    "bytes": lambda text: base64.b64decode(text, validate=True),
    "uuid": UUID,
    "decimal": Decimal,
    "date": date.fromisoformat,
    "datetime": lambda parts: _read_clock(datetime, *parts),
    "time": lambda parts: _read_clock(time, *parts),
    "timedelta": lambda parts: timedelta(*parts),
}
_DECODER = json.JSONDecoder()
_TAG_DECODER = json.JSONDecoder(object_hook=functools.partial(untag, "~", _READERS))
