"""The stored form of a queue's items, and the commands of the queue `jobs` at a time that a test chooses."""

import json
from typing import NamedTuple

from coterie import _coterie
from coterie._cluster.recipes.queues.machines_sync import DEFAULT_RETENTION
from coterie._cluster.recipes.queues.messages import Missing, QueueCommand
from support.cluster.queue_keys import queue_key

PREFIX = queue_key("jobs")


class StoredItem(NamedTuple):
    """An item or a failure. The first three fields give its position in the queue."""

    priority: int = 0
    created: int = 0
    key: bytes = b""
    revision: int = 0
    due: float = 0.0
    tries: int = 0
    consumer: str = ""
    value: bytes = b""

    @classmethod
    def of(cls, entry):
        header, _, value = entry.value.partition(b"\n")
        place = {"created": entry.create_revision, "key": entry.key, "revision": entry.mod_revision}
        return cls(**place, **json.loads(header), value=value)

    @property
    def id(self):
        return self.key.rpartition(b"/")[2].decode()

    def record(self):
        header = {name: getattr(self, name) for name in ("priority", "due", "tries", "consumer")}
        return json.dumps(header).encode() + b"\n" + self.value


def send(client, action, now=0):
    """Let the members run a command, and return its reply."""
    return client._core.change_queue(PREFIX, QueueCommand(now, DEFAULT_RETENTION, action), 30.0)[0]


class Copy:
    """What a client would do with the keys of the queue. It changes none."""

    def __init__(self):
        self._copy = _coterie.QueueCopy(PREFIX, 8192)
        self._entries = {}

    def install(self, entries):
        self._entries = {entry.key.removeprefix(PREFIX): tuple(entry) for entry in entries}
        self._copy.install([*self._entries.values()])
        return self

    def reply_to(self, action, now=0):
        command = QueueCommand(now, DEFAULT_RETENTION, action)
        return self._complete(lambda reads: self._copy.plan(command, reads, None, False, 0)).reply

    def answer(self, query):
        return self._complete(lambda reads: self._copy.answer(query, reads, None))

    def _complete(self, run):
        reads = _coterie.QueueReads(PREFIX)
        while isinstance(result := run(reads), Missing):
            assert result.paths
            for path in result.paths:
                reads.add_key(path, self._entries.get(path))
        return result
