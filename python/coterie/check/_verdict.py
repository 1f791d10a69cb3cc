"""The check for linearizability, and its verdict."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from html import escape
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self, TypeAlias, cast, final

from coterie import _coterie
from coterie._base.durations import in_seconds
from coterie._base.simulated import EMPTY_HISTORY, history_checks
from coterie.check import _timeline
from coterie.check._formats import ORDER
from coterie.check._history import History, Operation, located, records_of, times_in_order
from coterie.check._models import BuiltInModel, Chosen, Model, check_results, choose
from coterie.check._order import clocks_of, in_order
from coterie.exceptions import ConfigError, InvariantViolated

Role: TypeAlias = Literal["answered", "perhaps", "last"]

# The greatest number of operations that the text of a verdict lists.
SHOWN = 20


class _Conflict(NamedTuple):
    """The indexes and roles of the operations that no order explains."""

    records: list[int]
    roles: list[Role]
    is_minimal: bool


@final
class Verdict:
    """The result of a check: linearizable, a violation, or unknown.

    Because it has three possible values, a verdict cannot be used as a bool. Use ``is_linearizable``, ``is_violation``
    or ``is_unknown`` instead. :func:`linearizable` returns verdicts.

    Attributes
    ----------
    outcome : {"linearizable", "violation", "unknown"}
        The verdict.
    reason : str
        Why the result is unknown; empty otherwise.

    Examples
    --------
    >>> from coterie import check
    >>> verdict = check.linearizable(
    ...     [
    ...         check.Operation("c1", "write", 1, start=0, end=1),
    ...         check.Operation("c2", "write", 2, start=2, end=3),
    ...         check.Operation("c3", "read", result=1, start=4, end=5),
    ...     ]
    ... )
    >>> print(verdict)
    Not linearizable (register): no order explains the results of these 3 of 3 operations:
      1. c1: write 1, from 0 to 1
      2. c2: write 2, from 2 to 3
      3. c3: read → 1, from 4 to 5
    1 had ended before 2 began, and 2 before 3. Some order explains the results of 1 and 2, but no order also explains that of 3.
    >>> verdict.is_linearizable
    False
    >>> bool(verdict)
    Traceback (most recent call last):
        ...
    TypeError: a verdict has three values; ask for .is_linearizable, .is_violation or .is_unknown
    """

    __slots__ = ("_cached_conflict", "_chosen", "_history", "_limits", "_part", "outcome", "reason")

    outcome: Literal["linearizable", "violation", "unknown"]
    reason: str

    def __init__(
        self,
        history: History,
        chosen: Chosen,
        limits: tuple[float, int],
        heard: tuple[Any, str | None, _coterie.CheckPart | None],
    ) -> None:
        self._history = history
        self._chosen = chosen
        self._limits = limits
        self.outcome, reason, self._part = heard
        self.reason = reason or ""
        self._cached_conflict: _Conflict | None = None

    def __bool__(self) -> bool:
        raise TypeError("a verdict has three values; ask for .is_linearizable, .is_violation or .is_unknown")

    @property
    def is_linearizable(self) -> bool:
        """Whether some order of the operations explains all results."""
        return self.outcome == "linearizable"

    @property
    def is_violation(self) -> bool:
        """Whether no order of the operations explains all results."""
        return self.outcome == "violation"

    @property
    def is_unknown(self) -> bool:
        """Whether the check reached its limit of time or memory first; `reason` says which."""
        return self.outcome == "unknown"

    @property
    def conflict(self) -> tuple[Operation, ...]:
        """The few operations that no order explains, sorted by start; empty without a violation.

        The conflict is computed on first use, within the same limits of time and memory as the check. It is minimal: if
        any one of its results were ignored, a valid order would exist. If a limit was reached first, the conflict may
        not be minimal, and the text of the verdict says so. Operations whose result does not matter are included only
        if they are needed to explain the other results.

        To find the conflict, the checker takes all operations up to the first impossible result. It then ignores each
        result that the contradiction does not need. So the conflict holds whatever the other operations did.
        """
        return tuple(self._history[record] for record in self._conflict().records)

    @property
    def roles(self) -> tuple[Role, ...]:
        """The role of each operation in the conflict.

        ``"answered"``: its result contributes to the conflict. ``"perhaps"``: it may have taken effect at any
        time after its start, or never. ``"last"``: no order explains its result in addition to the others.
        """
        return tuple(self._conflict().roles)

    def _conflict(self) -> _Conflict:
        if self._part is None:
            return _Conflict([], [], is_minimal=True)
        # Compute the conflict only on first use, because minimizing it takes further searches.
        if self._cached_conflict is None:
            kind, settings, _ = self._chosen
            table = records_of(self._history).table
            records, roles, is_minimal = table._conflict(self._part, kind, settings, *self._limits)  # noqa: SLF001 - a compiled method
            self._cached_conflict = _Conflict(records, cast("list[Role]", roles), is_minimal)
        return self._cached_conflict

    def raise_for_violation(self) -> Self:
        """Return this verdict if the history is linearizable, and raise an exception otherwise.

        Raises
        ------
        InvariantViolated
            No order explains the history. The exception's `trace` is the conflict.
        ConfigError
            The verdict is unknown.
        """
        __tracebackhide__ = True  # hide this frame, so that pytest shows the test's line
        if self.is_violation:
            raise InvariantViolated(str(self), invariant="linearizability", trace=self.conflict)
        if self.is_unknown:
            raise ConfigError(
                f"{self} Raise `timeout` or `memory_limit`, write distinct values, or check a shorter run. "
                "To accept an unknown verdict, assert `not verdict.is_violation` instead."
            )
        return self

    def __str__(self) -> str:
        name = self._chosen.name
        count = len(self._history)
        if not count:
            return f"Linearizable: the history has no operations ({name})."
        if self.is_linearizable:
            subject = "the operation" if count == 1 else f"all {count} operations"
            is_free = count > 1 and self._all_overlap()
            free = "; they all overlap, so every order was allowed" if is_free else ""
            return f"Linearizable: an order explains {subject} ({name}){free}."
        if self.is_unknown:
            return f"Unknown whether {count} operations are linearizable ({name}): {self.reason}."
        explanation = _explanation(self, name, count, is_minimal=self._conflict().is_minimal)
        unexplained = self.conflict[self.roles.index("last")]
        return explanation + _hint_about_types(unexplained.result, records_of(self._history).columns["value"])

    def _all_overlap(self) -> bool:
        """Return whether all operations overlap each other, which suggests that the times are too coarse."""
        columns = records_of(self._history).columns
        starts, ends = in_order(columns["start"], columns["end"], columns.get(ORDER, ()))
        last_start = max(starts)
        return all(end is None or last_start <= end for end in ends)

    def __repr__(self) -> str:
        if self.is_violation and self._part is not None:
            return f"Verdict(violation, {len(self._part)} operations on one object)"
        return f"Verdict({self.outcome}{f': {self.reason}' if self.reason else ''})"

    def timeline(self) -> str:
        """Return the conflict as a text timeline, with a line for each process; empty without a violation."""
        return _timeline.text(_timeline.bars(self.conflict, self.roles))

    def to_svg(self, path: str | os.PathLike[str] | None = None) -> str:
        """Return the conflict as a self-contained SVG picture, for light and dark pages.

        Parameters
        ----------
        path : path, optional
            A file to write the picture to.

        Returns
        -------
        str
            The SVG text. The horizontal axis is the order of starts and ends, not their times. Without a
            violation, the picture has only a title with the verdict.
        """
        title = str(self).splitlines()[0].rstrip(":")
        svg = _timeline.svg(_timeline.bars(self.conflict, self.roles), title)
        if path is not None:
            Path(path).write_text(svg, encoding="utf-8")
        return svg

    def _repr_html_(self) -> str:
        words = escape(str(self))
        return f"<div><pre>{words}</pre>{self.to_svg() if self.is_violation else ''}</div>"


def _explanation(verdict: Verdict, name: str, count: int, *, is_minimal: bool) -> str:
    operations = verdict.conflict
    roles = verdict.roles
    key = operations[0].key
    where = "" if key is None else f", key {key!r}"
    subject = "the result of this one" if len(operations) == 1 else f"the results of these {len(operations)}"
    lines = [f"Not linearizable ({name}{where}): no order explains {subject} of {count} operations:"]
    last = roles.index("last") + 1
    is_long = len(operations) > SHOWN
    if is_long:
        lines.append(f"  … the attribute `conflict` has all of them; these are the last {SHOWN}:")
    for number, (operation, role) in enumerate(zip(operations, roles, strict=True), start=1):
        # The operation that cannot be explained is always shown.
        if number <= len(operations) - SHOWN and number != last:
            continue
        until = f"to {operation.end}" if operation.end is not None else "on"
        note = ""
        if role == "perhaps":
            qualifier = "it may have" if operation.outcome == "unknown" else "even if it had"
            note = f" ({qualifier} taken effect at any time after that, or never)"
        lines.append(
            f"  {number}. {operation.process}: {_timeline.describe(operation)}, from {operation.start} {until}{note}"
        )
    answered = [str(number) for number, role in enumerate(roles, start=1) if role == "answered"]
    order = "" if is_long else _order(operations, roles)
    if answered:
        results = "result" if len(answered) == 1 else "results"
        others = "all other results" if is_long else f"the {results} of {_listed(answered, ' and ')}"
        rest = f"Some order explains {others}, but no order also explains that of {last}."
    else:
        rest = f"No order explains the result of {last}."
    if not is_minimal:
        rest += " (There may be a smaller conflict: not everything was tried.)"
    lines.append(f"{order}{rest}")
    return "\n".join(lines)


def _hint_about_types(result: object, values: Iterable[object]) -> str:
    """Return a further line if no operation has this result as its value, but one has it with another type."""
    text = _as_text(result)
    if text is None:
        return ""
    similar = [value for value in values if _as_text(value) == text]
    if not similar or result in similar:
        return ""
    return f"\nThe history has the value {similar[0]!r}, but not {result!r}. Record values and results with the same type."


def _as_text(value: object) -> str | None:
    """Return the text of a string, of bytes or of an integer, and None for anything else."""
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    if isinstance(value, int):
        return _timeline.text_of(value)
    return str(value) if isinstance(value, str) else None


def _order(operations: Sequence[Operation], roles: Sequence[Role]) -> str:
    """Describe which operations ended before others began, omitting pairs that follow by transitivity."""
    starts, ends = times_in_order(operations)
    # An operation with the role "perhaps" may take effect at any later time, so its end imposes no order.
    ended = [(one, end) for one, end in enumerate(ends, 1) if end is not None and roles[one - 1] != "perhaps"]
    every = [(one, two) for one, end in ended for two, start in enumerate(starts, 1) if end < start]
    implied = {(one, three) for one, two in every for middle, three in every if middle == two}
    pairs = [pair for pair in every if pair not in implied]
    clauses = [
        f"{one} had ended before {two} began" if not index else f"{one} before {two}"
        for index, (one, two) in enumerate(pairs)
    ]
    return f"{_listed(clauses, ', and ')}. " if clauses else ""


def _listed(words: Sequence[str], last_separator: str) -> str:
    return words[0] if len(words) == 1 else ", ".join(words[:-1]) + last_separator + words[-1]


def linearizable(
    history: History | Iterable[object] | Mapping[str, Sequence[object]] | Any,
    model: str | Model | BuiltInModel = "register",
    *,
    timeout: float | timedelta = 60.0,
    memory_limit: int = 1 << 30,
) -> Verdict:
    """Check whether a history is linearizable: whether some order of its operations explains all results.

    The order must keep the order of operations that did not overlap. Failed operations are ignored.
    Operations of unknown outcome may have taken effect at any time after their start, or never. Each key is
    checked separately.

    Parameters
    ----------
    history : History, iterable, mapping or data frame
        The history to check, or any argument that :class:`History` accepts.
    model : str or model, default "register"
        The behavior of the object: ``"register"``, ``"cas-register"``, ``"key-value"``, ``"queue"``,
        ``"lock"``, ``"counter"``, ``"set"``, ``"list"``, ``"multi-register"``, an object such as
        ``check.Register(initial=0)``, or a :class:`Model` of your own.
    timeout : float or timedelta, default 60
        Seconds after which the check stops with the verdict ``"unknown"``.
    memory_limit : int, default 2^30
        The approximate number of bytes that the search may use. Beyond it the verdict is ``"unknown"``.

    Returns
    -------
    Verdict
        Linearizable, a violation, or unknown.

    Raises
    ------
    ConfigError
        A record is malformed, or the model does not have an operation. Or finding no violation would prove nothing:
        no operation has completed, or the history joins recordings with different clocks or equal times.

    Notes
    -----
    The problem is NP-complete. If every value is written only once, the check takes ``n log n`` time for
    registers, keys without ``cas`` and ``append``, queues, sets and lists that only grow, and counters that
    increase by 1 or return their new value. Locks with fencing tokens usually need no search either, even if some
    outcomes are unknown. Otherwise the check is a search, whose cost grows with the number of operations that overlap.
    The GIL is released during the check, and Ctrl-C interrupts it.

    References
    ----------
    M. Herlihy, J. Wing, "Linearizability: A Correctness Condition for Concurrent Objects", 1990. P. Gibbons, E. Korach,
    "Testing Shared Memories", 1997. A. Horn, D. Kroening, "Faster linearizability checking via P-compositionality", 2015.
    G. Lowe, "Testing for linearizability", 2017.

    Examples
    --------
    >>> from coterie import check
    >>> history = [
    ...     check.Operation("c1", "put", 1, start=0.0, end=0.3, key="x"),
    ...     check.Operation("c2", "put", 2, start=0.1, outcome="unknown", key="x"),
    ...     check.Operation("c1", "get", result=2, start=0.4, end=0.5, key="x"),
    ...     check.Operation("c1", "get", result=1, start=0.6, end=0.7, key="x"),
    ... ]
    >>> verdict = check.linearizable(history, "key-value")
    >>> verdict.outcome
    'violation'
    >>> print(verdict.timeline())
    c1  ├─ 'x': put 1 ──────┤  ├─ 'x': get → 2 ──┤  ├─ ✗ 'x': get → 1 ──┤
    c2               ├┄ ? 'x': put 2 → ? ┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄
    """
    chosen = choose(model)
    if not isinstance(history, History):
        history = History(history)
    timeout = in_seconds(timeout)
    # The negated comparison also refuses NaN.
    if not timeout > 0:
        raise ConfigError(f"timeout: seconds must be more than 0, not {timeout!r}")
    if not 0 < memory_limit < 1 << 63:
        raise ConfigError(f"memory_limit: bytes must be more than 0 and below 2**63, not {memory_limit!r}")
    is_empty = all(operation.outcome in {"fail", "unknown"} for operation in history)
    if history_checks:
        # Faults may keep a seed from completing anything, so a simulated test decides after its last seed.
        history_checks[-1].add(is_empty)
    elif is_empty:
        raise ConfigError(EMPTY_HISTORY)
    keys = None
    if chosen.kind == "python" and (partition := getattr(chosen.settings[0], "partition", None)) is not None:
        keys = [partition(operation) for operation in history]
    records = records_of(history)
    if len(clocks := clocks_of(records.columns)) > 1:
        raise ConfigError(
            f"the history joins recordings whose clocks cannot be compared ({', '.join(sorted(clocks))}); give all "
            "recorders one clock, such as time.time_ns across machines, or convert the times and drop recorded_order"
        )
    with located(records.locations):
        check_results(chosen.kind, records.columns["operation"], records.columns["result"])
        result = records.table._judge(chosen.kind, chosen.settings, keys, timeout, memory_limit)  # noqa: SLF001 - a compiled method
    # A violation stands even so, because a lost order only allows more.
    if records.has_lost_order and result[0] == "linearizable":
        raise ConfigError(
            "the history joins recordings whose calls have the same times, so the order of these calls is lost, "
            "and a violation could go unnoticed; record all clients with one Recorder"
        )
    return Verdict(history, chosen, (timeout, memory_limit), result)
