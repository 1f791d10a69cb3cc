"""Whether this process may run the member of a ``local:`` directory."""

from __future__ import annotations

_is_allowed = [True]


def never_host() -> None:
    """From now on, let this process's ``local:`` clients only connect. Forked children inherit the setting.

    It is for processes that are killed routinely, such as those of jobs. Another process must have a client of the
    directory.
    """
    _is_allowed[0] = False


def may_host() -> bool:
    """Return whether this process may run the member."""
    return _is_allowed[0]
