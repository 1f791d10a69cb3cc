"""Watches of etcd, through the JSON gateway of its members."""

from __future__ import annotations

import contextlib
import functools
import json
import socket
import threading
import time
from base64 import b64decode
from collections import deque
from math import inf

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import BackendWatch
from coterie._cluster.backends.etcd.lock_keys import is_lock_key, key_question
from coterie._cluster.backends.etcd.server import EtcdServer, Json, request_head
from coterie._cluster.backends.etcd.statuses import OldLoginError
from coterie._cluster.backends.server import PAUSE, NoAnswer
from coterie._cluster.client.values import RawEntry, RawEvent
from coterie.exceptions import AuthError, CompactedError

# After `_QUIET` idle seconds, a watch requests a progress report. The report must arrive within `_SILENT` seconds.
_QUIET = 0.5
_SILENT = 3.0
# The minimum timeout for opening a connection, in seconds, even if the caller has less time left.
_CONNECT_TIMEOUT_MIN = 0.5


def decode_entry(entry: dict[str, str]) -> RawEntry:
    """Convert an entry from the JSON gateway, which omits fields that are zero or empty."""
    created, modified, version, lease = (
        int(entry.get(name, 0)) for name in ("create_revision", "mod_revision", "version", "lease")
    )
    return b64decode(entry["key"]), b64decode(entry.get("value", "")), created, modified, version, lease


class Stream:
    """The connection of one watch.

    The request body never ends, so that the client can keep asking the member for progress reports. A member responds
    before the request has ended only if the connection will not be reused, hence ``Connection: close``. This class uses
    raw sockets, because HTTP libraries read the response only after sending the whole request.
    """

    def __init__(self, server: EtcdServer, limit: float, member: str, headers: dict[str, str]) -> None:
        self._server = server
        self.member = member
        self._socket = server.connect(member, limit)
        fields = {"Connection": "close", "Transfer-Encoding": "chunked", **headers}
        try:
            self._socket.sendall(request_head(member, "watch", fields))
        except BaseException:
            self._socket.close()
            raise
        self._received = bytearray()
        self._status = 0
        self._line = bytearray()
        self._heard_at = now()
        self._asked_at = inf

    def send(self, request: Json) -> None:
        """Send a part of the request."""
        text = json.dumps(request).encode()
        self._socket.sendall(b"%x\r\n%s\r\n" % (len(text), text))

    def receive(self, limit: float) -> list[Json]:
        """Return the answers that arrive within `limit` seconds.

        Raises `NoAnswer` when the connection has ended or gone silent.
        """
        until = now() + limit
        while True:
            left = until - now()
            # Keep the timeout above 0. At 0, `recv` would raise `BlockingIOError` instead of `TimeoutError`.
            self._socket.settimeout(max(0.001, min(left, _QUIET)))
            try:
                data = self._socket.recv(1 << 16)
            except TimeoutError:
                self._ask_for_progress()
                if now() >= until:
                    return []
                continue
            if not data:
                raise NoAnswer("the connection has ended", sent=True)
            self._heard_at = now()
            self._asked_at = inf
            self._received += data
            if answers := self._answers():
                return answers

    def _ask_for_progress(self) -> None:
        if now() - self._asked_at > _SILENT:
            raise NoAnswer("the connection has gone silent", sent=True)
        # A member ignores progress requests until the watch has caught up, so keep asking.
        if now() - self._heard_at >= _QUIET * 0.9:
            # The silence is measured from the first unanswered progress request.
            self._asked_at = min(self._asked_at, now())
            self.send({"progress_request": {}})

    def _answers(self) -> list[Json]:
        """Take the complete answers from the received data. Each is one line of JSON in the chunked HTTP body."""
        if not self._status:
            head, end, rest = self._received.partition(b"\r\n\r\n")
            if not end:
                return []
            self._status = int(head.split(b" ", 2)[1])
            self._received = rest
        lines = list[bytearray]()
        # An answer may have many megabytes, so do not copy or search again what has been received before.
        while (start := self._received.find(b"\r\n") + 2) > 1:
            length = int(self._received[:start], 16)
            # A chunk ends with a line break that its size does not include.
            if len(self._received) < start + length + 2:
                break
            if not length:
                raise NoAnswer("the member has ended the watch", sent=True)
            first, *others = self._received[start : start + length].split(b"\n")
            del self._received[: start + length + 2]
            self._line += first
            for other in others:
                lines.append(self._line)
                self._line = other
        responses = [self._server.answer(self._status, bytes(line), {}) for line in lines if line]
        return [each.get("result", each) for each in responses]

    def interrupt(self) -> None:
        """End the connection for a thread that waits for data."""
        with contextlib.suppress(OSError):
            # Closing the socket would not wake a thread in `recv`.
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """End the connection."""
        self._socket.close()

    def __del__(self) -> None:
        # A watch may be dropped without being closed.
        if hasattr(self, "_socket"):
            self._socket.close()


class EtcdWatch(BackendWatch):
    """A watch of keys. It reads when it is asked for events."""

    def __init__(
        self,
        server: EtcdServer,
        question: Json,
        start: int | None,
        *,
        previous: bool = False,
        skips_locks: bool = False,
    ) -> None:
        self._server = server
        # Only its previous entry shows whether a deleted key was a lock's.
        self._question = {**question, "prev_kv": previous or skips_locks}
        self._previous = previous
        self._skips_locks = skips_locks
        self.next_revision = start
        # The member has reported that it has sent all events up to revision `_reached`. The next stream will
        # start at revision `next_revision - _earlier`.
        self._reached = 0
        self._reached_at = 0.0
        self._earlier = 1
        # The first revision that the stream must still deliver. Unlike `next_revision`, it relies on no progress report.
        self._undelivered = 0
        self._is_probe = False
        self._stream: Stream | None = None
        self._responses: deque[Json] = deque()
        self._reading = threading.Lock()

    def next(self, timeout: float | None) -> list[RawEvent] | None:
        until = inf if timeout is None else now() + timeout
        with self._reading:
            while not self._closed and not self._server.is_closed():
                try:
                    if not self._responses:
                        self._responses.extend(self._open(until).receive(min(max(0.0, until - now()), 1.0)))
                    while self._responses:
                        if events := self._events(self._responses.popleft()):
                            return events
                except AuthError:  # it is a subclass of `OSError`, but no outage
                    self._end_stream()
                    raise
                except (NoAnswer, OldLoginError, OSError) as error:
                    # A member that accepts connections may still be unable to serve watches, as a learner is.
                    if self._stream is not None and not isinstance(error, OldLoginError):
                        self._server.leave(self._stream.member)
                    self._end_stream()
                    self._server.handle(error)
                    time.sleep(min(PAUSE, max(0.0, until - now())))
                except BaseException:
                    self._end_stream()
                    raise
                if now() >= until:
                    return []
        self._end_stream()
        return None

    def _open(self, until: float) -> Stream:
        if self._stream is None:
            # The unread events of the old connection are sent again, from `next_revision` on.
            self._responses.clear()
            self._reached = 0
            self._undelivered = self.next_revision or 0
            limit = max(_CONNECT_TIMEOUT_MIN, min(self._server.timeout, until - now()))
            self._stream = self._server.logged_in(limit, functools.partial(Stream, self._server, limit))
            # Start one revision early, because a watch that starts at a future revision gets no progress reports.
            start = 0 if self.next_revision is None else max(1, self.next_revision - self._earlier)
            self._earlier = 1
            self._stream.send({"create_request": {**self._question, "start_revision": str(start)}})
        return self._stream

    def _end_stream(self) -> None:
        stream = self._stream
        self._stream = None
        if stream is not None:
            stream.close()

    def _events(self, response: Json) -> list[RawEvent]:
        """Return the events in a response, and record the watch's progress."""
        if response.get("canceled"):
            if "compact_revision" in response:
                begins = int(response["compact_revision"])
                if self.next_revision is not None and begins <= self.next_revision:
                    self._end_stream()
                    if self._is_probe or self._has_events(begins):
                        self._earlier = 0  # only the extra revision before `next_revision` was compacted
                        return []
                    begins += 1
                raise CompactedError(
                    f"the requested revision was compacted; history begins at revision {begins}",
                    revision=begins,
                )
            raise self._server.refusal(0, response.get("cancel_reason", "etcd ended the watch"), {})
        revision = int(response["header"]["revision"])
        if self.next_revision is None:
            self.next_revision = revision + 1
        elif response.get("created") and revision + 1 < self.next_revision:
            # The member's revision is older than expected. Either the cluster has lost data, or just this member lags.
            present = self._server.request("kv/range", {"key": "AA=="}, self._server.timeout)
            self._server.check_age(int(present["header"]["revision"]), self.next_revision - 1)
        received = map(_event, response.get("events", []))
        events = [event for event in received if _revision(event) >= self._undelivered]
        # Sort the events of a revision by key, as Coterie's members do.
        events.sort(key=lambda event: (_revision(event), event[1]))
        if events:
            # An event after a progress report shows that the report was premature.
            self.next_revision = self._undelivered = _revision(events[-1]) + 1
            self._reached = 0
        elif response.get("watch_id") == "-1" and now() - self._reached_at >= _QUIET / 2:
            # A progress report confirms that the watch has missed no event up to this revision, even if etcd
            # compacts the revision soon after. But etcd before 3.4.25 and 3.5.8 may send a report ahead of
            # the last events, which it sends every 100 ms. So trust a report only when a much later one has arrived.
            self.next_revision = max(self.next_revision, self._reached + 1)
            self._reached = revision
            self._reached_at = now()
        return [
            (is_put, entry, before if self._previous else None)
            for is_put, entry, before in events
            if not (self._skips_locks and is_lock_key(entry if is_put or before is None else before))
        ]

    def _has_events(self, revision: int) -> bool:
        """Return whether the first revision of the history still has events.

        etcd before 3.5.16 discards the deletions of the revision at which it compacts.
        """
        probe = EtcdWatch(self._server, key_question(b"", None), revision)
        probe._is_probe = True
        until = now() + self._server.timeout
        # A user with limited access cannot tell.
        with contextlib.closing(probe), contextlib.suppress(AuthError):
            while (
                (events := probe.next(_QUIET)) == [] and probe.next_revision == revision and not self._closed
            ):
                if now() >= until:
                    raise NoAnswer("the member does not report its history", sent=True)
            return self._closed or events is None or revision in map(_revision, events)
        return True

    def close(self) -> None:
        self._closed = True
        if (stream := self._stream) is not None:
            stream.interrupt()
        if self._reading.acquire(blocking=False):  # otherwise the reading thread ends the stream
            self._end_stream()
            self._reading.release()


def _revision(event: RawEvent) -> int:
    _, (_, _, _, revision, _, _), _ = event
    return revision


def _event(event: Json) -> RawEvent:
    previous = decode_entry(event["prev_kv"]) if "prev_kv" in event else None
    return event.get("type") != "DELETE", decode_entry(event["kv"]), previous
