"""How arguments and results are stored: as JSON, with tags for the types that JSON lacks.

A tag is an object with one key that begins with a tilde, such as ``{"~tuple": [1, 2]}``. A dict of that shape, or with
a key that is not a string, is stored as ``{"~dict": [key, value, key, value]}``.

A job among the arguments is stored as ``{"~job": id}``. The queue's machine reads the first and the last members of a
call, and adds the member ``"rules"``; `store/scheduler/keys.rs` has their order.

A value that the annotations of a task rebuild is stored as ``{"~typed": [task, slot, data, labels]}``. If its data
cannot stand for it, a fifth element lists the fields of its models that were not set. `_annotations` explains those.

A job or a result with tags begins with a mark, so that all others are read as plain JSON, which is faster.
"""

from __future__ import annotations

import base64
import collections
import dataclasses
import enum
import functools
import json
import sys
from collections.abc import Callable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID
from zoneinfo import ZoneInfo

from coterie._base.tags import COLLECTIONS, Readers, untag
from coterie._cluster.recipes.queues.new_items import REQUEST_MAX
from coterie._cluster.recipes.queues.reasons import TAGGED_RESULT
from coterie._coterie import tagged_json
from coterie.tasks._structures import fields_of, is_rebuilt, labels_of

if TYPE_CHECKING:
    from coterie.tasks._annotations import Annotations
    from coterie.tasks._store import JobStore

#: The positional and the keyword arguments of a call.
Arguments = tuple[Sequence[object], dict[str, object]]
#: The position or the keyword of an argument; None for a result.
Slot = int | str | None
#: Returns the value for the content of the tag ``~typed``.
Rebuilder = Callable[..., object]
#: What `tagged_json` gets for a value: the name and the content of its tag, None and its stand-in, or None for its base type.
_Tag = tuple[str | None, object] | None

# Each stored call has this number, so that a later release can tell its format.
_FORMAT = 2
_TAGGED_JOB = b'{"tagged": true, '
# Release 0.10.0 appends this to the task of a job with tags.
_TAGGED_TASK = " (for workers newer than 0.9.0)"
#: The end of the name of each task that gets failures.
HANDLER_SUFFIX = ".on_failure"
#: The remedy for a job that needs one of another queue.
ONE_QUEUE = (
    "register both tasks with one Tasks object, and choose their machines with `coterie worker --only TASK`"
)
_ENCODER = json.JSONEncoder(ensure_ascii=False)
# The types that `tagged_json` writes by itself.
_JSON_TYPES = str, int, float, tuple


class JobReference:
    """The base class of `Job`."""

    id: str
    _store: JobStore


@dataclasses.dataclass
class Marked:
    """A value that is stored with the tag ``~typed``."""

    content: list[object]


class _NeedsAnnotationError(Exception):
    """Ends the encoding of a value that cannot be stored without a look at the annotations."""


class Contents:
    """What a value contains. Creating it raises `OverflowError` for a value that is far too large."""

    #: The first class that an annotation could rebuild, and whether any has no base type to arrive as.
    rebuilt_type: type | None = None
    needs_annotation = False
    has_jobs = False
    #: Why a part cannot be stored without an annotation.
    unsupported: TypeError | None = None

    def __init__(self, value: object, limit: int = 2 * REQUEST_MAX) -> None:
        # The class of each rebuilt value, with its name if it is a member of an enum.
        self._kinds = collections.Counter[tuple[type, str]]()
        tagged_json(value, self._note, limit)  # serializers may write less than this

    @property
    def labels(self) -> collections.Counter[str]:
        """How often it has each label."""
        labels = collections.Counter[str]()
        for (kind, member), count in self._kinds.items():
            labels.update(dict.fromkeys(labels_of(kind, member), count))
        return labels

    def _note(self, value: Any) -> _Tag:
        if isinstance(value, JobReference):
            self.has_jobs = True
            return None, value.id
        if not is_rebuilt(kind := type(value)):  # type: ignore[arg-type]  # classes are hashable
            try:
                return _tag_of_base_type(value)
            except TypeError as error:
                self.unsupported = self.unsupported or error
                return None, None
        self._kinds[kind, value.name if isinstance(value, enum.Enum) else ""] += 1
        is_base_type = isinstance(value, _BASE_TYPES)
        if self.rebuilt_type is None or not (is_base_type or self.needs_annotation):
            self.rebuilt_type = kind
        self.needs_annotation |= not is_base_type
        return _tag_of_base_type(value) if is_base_type else (None, [*(fields_of(value) or {}).values()])


def is_in_queue(job: JobReference, store: JobStore) -> bool:
    """Return whether a job belongs to the queue of a store."""
    return job._store.has_same_queue(store)  # noqa: SLF001 - a class of this module


def encode_jobs(
    task: str,
    annotations: Annotations,
    calls: Sequence[Arguments],
    line: str | None,
    enqueued: float | None,
    depth: int = 0,
    headers: dict[str, str] | None = None,
) -> list[tuple[bytes, Sequence[JobReference]]]:
    """Return the call of each job, and the jobs among its arguments. `depth` is the number of their ancestors.

    Raise `TypeError` or `ValueError` for an argument that cannot be stored, and `OverflowError` for one that is too large.
    """
    first = _first_members(task, line)
    heads = b"{" + first, _TAGGED_JOB + first
    ancestors = b', "depth": %d' % depth if depth else b""
    tail = b', "format": %d%b, "enqueued": %b}' % (_FORMAT, ancestors, _encoded(enqueued, _tag)[0])
    jobs: list[JobReference] = []
    tag = functools.partial(_tag_argument, jobs, _tag)
    encoded: list[tuple[bytes, Sequence[JobReference]]] = []
    for args, kwargs in calls:
        members: dict[str, object] = {"args": [*args], "kwargs": kwargs}
        if headers:
            members["headers"] = headers
        try:
            arguments, has_tags = tagged_json(members, tag, REQUEST_MAX)
        except _NeedsAnnotationError:
            jobs.clear()
            members["args"] = [annotations.marked(slot, value) for slot, value in enumerate(args)]
            members["kwargs"] = {slot: annotations.marked(slot, value) for slot, value in kwargs.items()}
            arguments, has_tags = _encoded(members, functools.partial(_tag_argument, jobs, _tag_as_data))
        encoded.append((b"".join((heads[has_tags], arguments[1:-1], tail)), tuple(jobs)))
        jobs.clear()
    return encoded


@functools.lru_cache(64)
def _first_members(task: str, line: str | None) -> bytes:
    """Return the members of a call before its arguments."""
    members = {"task": task} if line is None else {"task": task, "line": line}
    return _encoded(members, _tag_as_data)[0][1:-1] + b", "


def plain_call(call: bytes) -> dict[str, Any]:
    """Return a call in JSON's types, without what differs between equal calls."""
    members: dict[str, Any] = json.loads(call)
    if b'{"~typed": ' in call:
        members["args"] = [*map(_unmarked, members["args"])]
        members["kwargs"] = {name: _unmarked(value) for name, value in members["kwargs"].items()}
        if '{"~' not in json.dumps([members["args"], members["kwargs"]]):
            members.pop("tagged", None)
    return {name: value for name, value in members.items() if name not in ("enqueued", "rules", "headers")}


def _unmarked(argument: object) -> object:
    """Remove a mark whose data stands for its value. Whether there is one depends on the code and the packages."""
    match argument:
        case {"~typed": [_, _, data, _], **others} if not others:
            return data
        case _:
            return argument


def handler_name(task: str) -> str:
    """Return the name of the task that gets the failures of another."""
    return task + HANDLER_SUFFIX


def stored_data(_task: str, _slot: Slot, data: object, *_: object) -> object:
    """Rebuild nothing, and return the plain data of a value."""
    return data


def decoded(
    value: bytes, read_job: Callable[[str], object] = str, rebuild: Rebuilder = stored_data
) -> dict[str, Any]:
    """Return the job in the value of a queue item. Raise `ValueError` if `Task.enqueue` did not write it.

    `read_job` returns what stands for a job among the arguments, given its id.
    """
    if has_tags := value.startswith(_TAGGED_JOB):
        job = _from_json(value, _tag_decoder({"job": read_job, "typed": lambda content: rebuild(*content)}))
    else:
        job = _from_json(value, _DECODER)
    if not (
        type(job) is dict
        and type(job.get("task")) is str
        and type(job.get("args")) is list
        and type(job.get("kwargs")) is dict
    ):
        raise ValueError("it lacks a task or its arguments")
    if has_tags:
        job["task"] = job["task"].removesuffix(_TAGGED_TASK)
    return job


def encode_result(value: object, annotations: Annotations) -> bytes:
    """Return a result as it is stored, or raise `TypeError` or `ValueError`."""
    try:
        try:
            result, has_tags = tagged_json(value, _tag, REQUEST_MAX)
        except _NeedsAnnotationError:
            marked = annotations.marked(None, value)
            result, has_tags = _encoded(marked, _tag_as_data)
    except OverflowError:
        raise ValueError("the value has more than 1.5 MB, which is the limit") from None
    return TAGGED_RESULT + result if has_tags else result


def decode_result(result: bytes, rebuild: Rebuilder = stored_data) -> object:
    """Return the value that `encode_result` or `to_json` has encoded."""
    if not result.startswith(TAGGED_RESULT):
        return _from_json(result, _DECODER)
    return _from_json(
        result.removeprefix(TAGGED_RESULT), _tag_decoder({"typed": lambda content: rebuild(*content)})
    )


def plain_copy(value: object) -> object:
    """Return a value as it is read from the store, before any annotation rebuilds it."""
    return _from_json(_encoded(value, _tag_as_data)[0], _TAG_DECODER)


def with_tags(value: object) -> Any:
    """Return a value in JSON's types alone."""
    return json.loads(tagged_json(value, functools.partial(_tag_argument, [], _tag_as_data), sys.maxsize)[0])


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


def _encoded(value: object, tag: Callable[[Any], _Tag]) -> tuple[bytes, bool]:
    return tagged_json(value, tag, REQUEST_MAX)


def _tag_decoder(readers: Readers) -> json.JSONDecoder:
    return json.JSONDecoder(object_hook=functools.partial(untag, "~", _READERS | readers))


def _tag_argument(jobs: list[JobReference], tag: Callable[[Any], _Tag], value: Any) -> _Tag:
    if not isinstance(value, JobReference):
        return tag(value)
    jobs.append(value)
    return "job", value.id


def _tag_as_data(value: Any) -> _Tag:
    """Do as `_tag` does, for values that an annotation has been found to rebuild. Those may have any of pydantic's types."""
    if isinstance(value, Marked):
        return "typed", value.content
    if isinstance(value, (set, frozenset)) and Contents([*value]).needs_annotation:
        return None, _write_set(value)  # dicts cannot be read into a set
    is_stored = isinstance(value, (_BASE_TYPES, JobReference))
    return _tag_of_base_type(value) if is_stored else (None, _data_of(value))


def _data_of(value: Any) -> object:
    if isinstance(value, enum.Enum):
        return value.value
    if (fields := fields_of(value)) is not None:
        return fields["root"] if getattr(value, "__pydantic_root_model__", False) else fields
    if isinstance(value, collections.deque):
        return [*value]
    from pydantic_core import to_jsonable_python

    return to_jsonable_python(value, fallback=str)  # as pydantic writes paths, addresses and the like


def _tag(value: Any) -> _Tag:
    if is_rebuilt(type(value)):  # type: ignore[arg-type]  # classes are hashable
        raise _NeedsAnnotationError
    return _tag_of_base_type(value)


def _tag_of_base_type(value: Any) -> _Tag:
    """Return the name and the content of a value's tag, if it needs one. A subclass gets that of its base type."""
    if isinstance(value, _JSON_TYPES):
        return None
    if isinstance(value, (bytes, set, frozenset)) and len(value) > REQUEST_MAX:
        raise OverflowError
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
        "a str, bytes, a list, tuple, set or dict, a UUID, a Decimal, a type of the datetime module, "
        "a dataclass, an enum or a model of pydantic 2"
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
# The types whose subclasses can be stored without an annotation.
_BASE_TYPES = *_JSON_TYPES, *_WRITERS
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
_TAG_DECODER = _tag_decoder({})
