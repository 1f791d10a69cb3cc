"""Check the consistency of a system: record its operations, and test whether they are linearizable.

::

     c1   ├─ write 1 ─┤
     c2                 ├─ write 2 ─┤
     c3                               ├─ read → 1 ─┤  ✗ a stale read: 1 was overwritten before it began

An object is *linearizable* if each operation seems to take effect at one moment between its start and its
end. Then one order of the operations explains all results, and keeps the order of operations that did not
overlap. :func:`linearizable` searches for such an order and returns a :class:`Verdict`, which has three
values. After a violation, the verdict shows the few operations that conflict, as text and as a picture.
:class:`Recorder` records the operations of your own system.
"""

# ruff: noqa: F403 - each module says in its `__all__` what is public
from __future__ import annotations

from coterie._base.exports import publish_classes as _publish_classes
from coterie.check import _models
from coterie.check._history import History, Operation
from coterie.check._models import *
from coterie.check._recorder import Recorder, Recording
from coterie.check._verdict import Verdict, linearizable

__all__ = ["History", "Operation", "Recorder", "Recording", "Verdict", "linearizable"]
__all__ += _models.__all__


def __dir__() -> list[str]:
    return sorted(__all__)


_publish_classes(__name__)
