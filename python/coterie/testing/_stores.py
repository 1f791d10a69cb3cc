"""Notes which fixture or test has written each revision of the ``memory:`` stores.

A simulated test begins with the keys of its own fixtures, and must not get those that an earlier test has left. The
pytest plugin calls this module only in sessions with such a test.
"""

from __future__ import annotations

import bisect
import weakref
from typing import Any

from coterie._base.inspection.objects import read_namespace
from coterie._cluster.client.connections import connectors
from coterie._cluster.client.keyvalue_sync import KeyValue
from coterie.testing import _options

_TIMEOUT = 10.0
# For each client: revisions, each with the fixture or test that has written up to it. None stands for an import.
_authors = weakref.WeakKeyDictionary[object, list[tuple[int, object]]]()


def memory_of(client: Any) -> KeyValue | None:
    """Return the store of an open ``memory:`` client, also of one for an event loop; None for other clients."""
    attributes = read_namespace(client)
    if not attributes["_url"].startswith("memory:") or attributes["_core"].is_closed():
        return None
    return KeyValue(getattr(attributes["_core"], "compiled", attributes["_core"]), _TIMEOUT)


def note_author(author: object) -> None:
    """Attribute to a fixture or a test what has been written since the last call."""
    for client in [*connectors]:
        if (kv := memory_of(client)) is not None:
            authors = _authors.setdefault(client, [])
            revision = kv.range("", limit=1).revision
            if not authors or authors[-1][0] < revision:
                authors.append((revision, author))


def is_for_this_test(client: object, revision: int) -> bool:
    """Return whether the running test, one of its fixtures or an import has written a revision."""
    authors = _authors.get(client, [])
    index = bisect.bisect_left(authors, revision, key=lambda each: each[0])
    return index == len(authors) or authors[index][1] in (None, *_options.current.authors)
