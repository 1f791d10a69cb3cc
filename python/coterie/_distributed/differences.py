"""Warns of workers that have other code or data than this program.

Workers find the differences with `Modules.differences`. Each engine brings them here before the task's result.
"""

from __future__ import annotations

from collections.abc import Iterable

from coterie._base.warning import warn_caller

#: What differs, and the warning about it. A program gets one warning for each subject.
Difference = tuple[str, str]

_pending: dict[str, str] = {}
_warned: set[str] = set()


def note(differences: Iterable[Difference]) -> None:
    """Keep a worker's report for `warn`. Any thread may call this."""
    _pending.update(differences)


def warn() -> None:
    """Issue the warnings that have arrived."""
    for subject in list(_pending):
        message = _pending.pop(subject, None)  # another thread may have taken it
        if message is not None and subject not in _warned:
            _warned.add(subject)
            warn_caller(message)
