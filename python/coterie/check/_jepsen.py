"""The parser for Jepsen's logs: lines of its logger, `history.txt`, and histories in EDN."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from typing import Any, NamedTuple

from coterie.check._formats import READS, Record, lines_of
from coterie.exceptions import ConfigError


class JepsenEvent(NamedTuple):
    """One event of a log: the call of an operation by a process, or its completion."""

    # The line number in the text.
    line: int
    process: object
    kind: str
    operation: str
    value: Any = None
    key: object = None
    # Whether the event includes an error that explains the operation's outcome.
    has_error: bool = False


def read(text: str, independent: bool | None) -> Sequence[Record]:
    """Return the operations of a log. Their times are line numbers, increased where events share a line."""
    # The nemesis is Jepsen's fault injector.
    events = [event for event in _events(text) if str(event.process).lstrip(":") != "nemesis"]
    if independent or (independent is None and _is_independent(events)):
        events = [_of_key(event) for event in events]
    return _operations(events)


def _operations(events: Sequence[JepsenEvent]) -> Sequence[Record]:
    records: list[dict[str, object]] = []
    pending: dict[str, dict[str, object]] = {}
    time = 0
    for event in events:
        # Give events on the same line increasing times. With equal times, their operations would count as overlapping.
        time = max(event.line, time + 1)
        process = repr(event.process)  # a name may be a map, which is not hashable
        if event.kind == "invoke":
            if process in pending:
                raise ConfigError(f"line {event.line}: process {process} has not finished its last operation")
            call = {
                "process": event.process,
                "operation": event.operation,
                "value": event.value,
                "key": event.key,
            }
            # The outcome stays unknown if the log ends before the operation's completion.
            pending[process] = {**call, "start": time, "outcome": "unknown"}
            records.append(pending[process])
        elif process in pending and pending[process]["operation"] == event.operation:
            _answer(pending.pop(process), time, event)
        # Further fault injectors have other names. They report with "info", and call nothing.
        elif event.kind != "info" or isinstance(event.process, int):
            raise ConfigError(f"line {event.line}: process {process} ends an operation that it has not begun")
    return records


def _answer(record: dict[str, object], time: int, event: JepsenEvent) -> None:
    # "info" means an unknown outcome: the operation may take effect at any later time, so it has no end.
    if event.kind == "info":
        return
    record["end"] = time
    is_swap = record["operation"] == "cas"
    if event.kind == "fail" and (event.has_error or not is_swap):
        record["outcome"] = "fail"
        return
    record["outcome"] = "ok"
    if is_swap:
        # A compare-and-swap that fails without an error has completed, but did not find the expected value.
        record["result"] = event.kind == "ok" and event.value is not False
    elif record["operation"] in READS:
        # Jepsen reports the result of a read as the value of the completion.
        record["result"] = event.value
        record["value"] = None
    elif record["operation"] == "txn" or event.value not in (record["value"], ":ok"):
        # A completion that has no result repeats the value of its call, or only confirms it.
        record["result"] = event.value


# ── Independent keys ────────────────────────────────────────────────────────────────────────────────────────────


def _is_independent(events: Sequence[JepsenEvent]) -> bool:
    """Return whether each value is `[key value]`, as `jepsen.independent` writes it, with nil for reads."""
    calls = [event for event in events if event.kind == "invoke"]
    if any(event.key is not None or not _is_pair(event.value) for event in calls):
        return False
    reads = [event.value[1] for event in calls if event.operation in READS]
    swaps = [event.value[1] for event in calls if event.operation == "cas"]
    # A compare-and-swap has a pair as its value even without keys, so pairs alone prove nothing. Only a read
    # whose value is `[key nil]` shows that the values have keys.
    return bool(reads) and all(value is None for value in reads) and all(map(_is_pair, swaps))


def _is_pair(value: object) -> bool:
    return isinstance(value, tuple) and len(value) == 2


def _of_key(event: JepsenEvent) -> JepsenEvent:
    if _is_pair(event.value):
        return event._replace(key=event.value[0], value=event.value[1])
    if event.kind == "invoke":
        raise ConfigError(f"line {event.line}: {event.value!r} is not a pair [key value]")
    # A completion event that reports an error may have a value that is not a pair. That is fine, because the
    # invocation event already supplied the key.
    return event


# ── Lines and maps ──────────────────────────────────────────────────────────────────────────────────────────────

_KINDS = ("invoke", "ok", "fail", "info")
_KIND = rf"\s+:({'|'.join(_KINDS)})\s+"
# Jepsen's logger has written two kinds of prefixes.
_PREFIX = r"[A-Z]{4,5}\s.*?-\s+(?:jepsen\.util\s+)?|.*?\] jepsen\.[a-z]+:\s+"
# Matches `PROCESS :TYPE :OP VALUE ERROR`.
_LINE = re.compile(rf"(?:{_PREFIX})?(?!{{?:type\s)(\S+){_KIND}:(\S+)(?:\s+(.*))?")
# Matches a part of an event, but no count or setting, such as `:ok 2 :fail 1` or `:level :info`.
_PART = re.compile(rf"(?<!\S)[^\s:]\S*{_KIND}[^\s\d]")
_LOGGED = re.compile(r"(?:TRACE|DEBUG|INFO|WARN|ERROR|FATAL)\s", re.MULTILINE)
# Matches the start of a text that holds EDN maps or a list of maps. Leading comments are allowed.
_MAPS = re.compile(r"(?:\s|,|;[^\n]*(?:\n|$))*(?:[\[({]|#[a-z])")


def _events(text: str) -> Iterator[JepsenEvent]:
    if _MAPS.match(text):
        for first, value, _ in _edn_values(text):
            for event in value if isinstance(value, tuple) else (value,):
                yield _of_map(first, event)
        return
    # A logger's output also contains other messages and stack traces, which are skipped. Its maps may quote events.
    is_log = _LOGGED.search(text) is not None
    has_events = False
    for number, line in lines_of(text):
        if match := _LINE.fullmatch(line.strip()):
            has_events = True
            yield _of_line(number, match)
        elif not is_log or _PART.search(line.partition("{:")[0]):
            raise ConfigError(f"line {number} is not a Jepsen event: {line.strip()[:60]!r}")
    if is_log and not has_events:
        raise ConfigError("no line of this log is an event of Jepsen, such as `PROCESS :invoke :read nil`")


def _of_map(line: int, event: Any) -> JepsenEvent:
    if isinstance(event, _MapWithLine):
        line = event.line
    try:
        kind, operation = (str(event[name]).lstrip(":") for name in ("type", "f"))
        if kind not in _KINDS:
            raise ConfigError(f"line {line}: the type {kind!r} is not one of {', '.join(_KINDS)}")
        has_error = event.get("error") is not None or event.get("exception") is not None
        return JepsenEvent(
            line, event["process"], kind, operation, event.get("value"), event.get("key"), has_error
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise ConfigError(f"line {line} is not a Jepsen event: {error}") from error


def _of_line(number: int, match: re.Match[str]) -> JepsenEvent:
    process, kind, operation, rest = match.groups(default="")
    _, value, end = next(_edn_values(rest, number), (number, None, len(rest)))
    if kind in {"invoke", "ok"} and re.match(r"[\s,]+\d", rest[end:]):
        raise ConfigError(
            f"line {number}: {rest[:40]!r} is more than one value; write one number, or a [list]"
        )
    # The error is free text and need not be EDN, so only its presence is checked.
    has_error = bool(rest[end:].strip())
    return JepsenEvent(number, _atom(process), kind, operation, value, None, has_error)


# ── EDN ─────────────────────────────────────────────────────────────────────────────────────────────────────────

_TOKEN = re.compile(
    r"""(?P<nothing>(?:[\s,]|;[^\n]*)+)
    | (?P<text>"(?:[^"\\]|\\.)*")
    | (?P<open>\#?\{|[\[(])
    | (?P<close>[])}])
    | (?P<tag>\#_|\#[a-zA-Z][^\s,"()\[\]{};]*)
    | (?P<character>\\(?:[a-z]+|u[0-9a-fA-F]{4}|.))
    | (?P<atom>[^\s,"()\[\]{};]+)""",
    re.VERBOSE | re.DOTALL,
)
_CLOSING = {"[": "]", "(": ")", "{": "}", "#{": "}"}
_WORDS = {"nil": None, "true": True, "false": False}
_ESCAPES = {"newline": "\n", "return": "\r", "space": " ", "tab": "\t", "formfeed": "\f", "backspace": "\b"}
_INTEGER = re.compile(r"[+-]?\d+N?")
_DECIMAL = re.compile(r"[+-]?\d+(?:\.\d*)?(?:[eE][+-]?\d+)?M?")
_RATIO = re.compile(r"[+-]?\d+/\d+")


class _MapWithLine(dict[str, object]):
    """A map with the number of the line on which it begins."""

    line = 0


class _Open(NamedTuple):
    """A list, set or map that is not closed yet; or a tag, whose value comes next."""

    token: str
    line: int
    items: list[object]


def _edn_values(text: str, line: int = 1) -> Iterator[tuple[int, object, int]]:
    """Yield each value in an EDN text, with the number of its first line and the offset at which it ends."""
    # Use a stack instead of recursion, so that deep nesting cannot exceed Python's recursion limit.
    opened: list[_Open] = []
    end = 0
    while match := _TOKEN.match(text, end):
        kind = match.lastgroup
        token = match[0]
        end = match.end()
        first = opened[0].line if opened else line
        if kind in {"open", "tag"}:
            opened.append(_Open(token, line, []))
        elif kind != "nothing":
            value = _close(opened, token, line) if kind == "close" else _scalar(kind, token, line)
            is_kept = _pop_tags(opened)
            if is_kept and opened:
                opened[-1].items.append(value)
            elif is_kept:
                yield first, value, end
        line += token.count("\n")
    if end < len(text):
        raise ConfigError(f"line {line}: a string is not closed: {text[end:][:40]!r}")
    if opened:
        raise ConfigError(f"line {opened[-1].line}: {opened[-1].token!r} is not closed")


def _pop_tags(opened: list[_Open]) -> bool:
    """Remove the tags that precede a value. Return False if the tag `#_` discards the value."""
    while opened and opened[-1].token not in _CLOSING:
        if opened.pop().token == "#_":  # noqa: S105 - a tag
            return False
    return True


def _close(opened: list[_Open], bracket: str, line: int) -> object:
    """Remove the innermost open collection, and return its value."""
    if not opened or _CLOSING.get(opened[-1].token) != bracket:
        raise ConfigError(f"line {line}: {bracket!r} has no matching opening bracket")
    collection = opened.pop()
    items = collection.items
    if collection.token == "{":  # noqa: S105 - a bracket
        if len(items) % 2:
            raise ConfigError(f"line {collection.line}: a map must have a value for each key")
        value = _MapWithLine(zip((str(name).lstrip(":") for name in items[::2]), items[1::2], strict=True))
        if 2 * len(value) < len(items):
            raise ConfigError(f"line {collection.line}: a map has a key twice")
        value.line = collection.line
        return value
    if collection.token == "#{":  # noqa: S105 - a bracket
        with suppress(TypeError):  # a set that contains a map is unhashable, and becomes a tuple
            return frozenset(items)
    return tuple(items)


def _scalar(kind: str | None, token: str, line: int) -> object:
    if kind == "atom":
        return _atom(token)
    if kind == "character":
        return _ESCAPES.get(token[1:], token[1:])
    try:
        # EDN strings use the same escape sequences as JSON strings, but may also contain line breaks.
        return json.loads(token, strict=False)
    except ValueError as error:
        raise ConfigError(f"line {line}: {token[:40]} is not an EDN string: {error}") from error


def _atom(token: str) -> object:
    if token in _WORDS:
        return _WORDS[token]
    if _INTEGER.fullmatch(token):
        return int(token.rstrip("N"))
    if _DECIMAL.fullmatch(token):
        return float(token.rstrip("M"))
    return Fraction(token) if _RATIO.fullmatch(token) else token
