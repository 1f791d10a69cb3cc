"""The worker's side of a process that runs many jobs at a time. `_shared_child` is the other side."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Protocol

from coterie.tasks._plans import Plan
from coterie.tasks._processes import ANSWER_TIMEOUT, JobProcess, outcome_of_time_limit
from coterie.tasks._running import Stage
from coterie.tasks._settling import START_DELAY, Ending, Try
from coterie.tasks._shared_child import End, Start
from coterie.tasks._store import JobStore

# Seconds that a job gets after its time limit, in which a canceled coroutine can end.
_CANCEL_TIMEOUT = 1.0
# Seconds after a job's time limit, in which the other jobs can end before their process is killed.
_NEIGHBOR_TIMEOUT = 5.0
# The longest time between two looks at the deadlines.
_CHECK_INTERVAL = 0.25


class Receiver(Protocol):
    """Is told what happens to the jobs of a process. Its methods must not block."""

    def note_lasting(self, tries: list[Try]) -> None:
        """Note that some tries have run for longer than `START_DELAY`."""

    def note_ends(self, endings: list[Ending]) -> None:
        """Note the ends of some tries."""

    def note_victims(self, tries: list[Try], cause: str, *, may_be_guilty: bool) -> None:
        """Note that the process has ended during some tries, perhaps because of one of them."""


@dataclass
class _Slot:
    current: Try
    limit: float
    deadline: float
    #: When the try counts as lasting, unless that was reported.
    lasts_at: float = inf


class SharedProcess(JobProcess):
    """A process with several slots. After `watch`, a thread reads its messages and enforces the time limits."""

    def __init__(self, store: JobStore, plan: Plan) -> None:
        super().__init__(store, plan)
        self._slots: dict[str, _Slot] = {}
        # Guards the slots, and is notified when one is freed or the process has ended.
        self._changed = threading.Condition()
        self._is_watched = False
        self._has_overdue_job = False
        self._has_culprit = False
        self._stop_deadline = inf
        self._watcher: threading.Thread | None = None

    def watch(self, receiver: Receiver) -> None:
        """Begin to accept jobs, unless that has happened."""
        if self._watcher is not None:
            return
        self._is_watched = True
        self._watcher = threading.Thread(target=self._watch, args=[receiver], name="coterie-watcher")
        self._watcher.start()

    def wait_until_open(self) -> bool:
        """Wait until no job is past its time limit, and return whether the process is alive."""
        with self._changed:
            self._changed.wait_for(lambda: not (self._has_overdue_job and self._is_watched))
            return self._is_watched

    def submit(self, tries: Sequence[Try]) -> bool:
        """Start some tries. Return False if the process has ended, or is about to be killed."""
        with self._changed:
            if self._has_overdue_job or not self._is_watched:
                return False
            deadline = time.monotonic() + ANSWER_TIMEOUT
            self._slots |= {each.attempt.job: _Slot(each, ANSWER_TIMEOUT, deadline) for each in tries}
        self.jobs += len(tries)
        self._try_to_send(("run", [each.attempt for each in tries]))
        return True

    def stop(self) -> None:
        """Wait for the running jobs. Then let the process run the ends of its hooks, and exit."""
        if self._watcher is None:
            super().stop()
            return
        with self._changed:
            self._changed.wait_for(lambda: not self._slots)
        self._stop_deadline = time.monotonic() + ANSWER_TIMEOUT
        self._try_to_send(None)
        self._watcher.join()

    def _try_to_send(self, message: object) -> None:
        with contextlib.suppress(OSError):  # the watcher notices the death
            self._send(message)

    def _watch(self, receiver: Receiver) -> None:
        cause = "the job's process was killed at a time limit"
        try:
            self._follow(receiver)
        except (EOFError, OSError):
            cause = str(self._death())
        finally:
            if self.is_alive:
                self._end(0)
            with self._changed:
                self._is_watched = False
                if victims := [slot.current for slot in self._slots.values()]:
                    receiver.note_victims(victims, cause, may_be_guilty=not self._has_culprit)
                self._slots.clear()
                self._changed.notify_all()

    def _follow(self, receiver: Receiver) -> None:
        """Handle messages and deadlines until the process has stopped or must be killed."""
        check_at = 0.0
        while (now := time.monotonic()) < self._stop_deadline:
            if now >= check_at:
                if self._kill_if_overdue(receiver):
                    return
                check_at = self._report_lasting(receiver, now)
            if not self._poll(max(check_at - time.monotonic(), 0)):
                continue
            kind, content = self._connection.recv()
            if kind == "progress":
                self._note_progress(content, receiver)
                if self._store.keeps_history:
                    check_at = min(check_at, time.monotonic() + START_DELAY)
            elif kind == "call":
                # This thread must keep reading, or both sides could wait for room in the pipe.
                threading.Thread(target=self._answer, args=content, daemon=True).start()
            else:
                self._await_exit()
                return

    def _answer(self, method: str, args: Sequence[object]) -> None:
        self._try_to_send(("reply", self._call_store(method, args)))

    def _note_progress(self, progress: list[Start | End], receiver: Receiver) -> None:
        now = time.monotonic()
        for start in (each for each in progress if isinstance(each, Start)):
            slot = self._slots[start.job]
            slot.limit = start.limit or inf
            slot.deadline = now + slot.limit
            slot.lasts_at = now + START_DELAY
            slot.current.note_start(start.task, start.tries)
        if ends := [each for each in progress if isinstance(each, End)]:
            with self._changed:
                receiver.note_ends([(self._slots.pop(job).current, outcome) for job, outcome in ends])
                self._changed.notify_all()

    def _report_lasting(self, receiver: Receiver, now: float) -> float:
        """Report the tries that have become lasting, and return the time of the next check."""
        with self._changed:
            slots = [slot for slot in self._slots.values() if slot.lasts_at < inf]
        lasting = [slot for slot in slots if slot.lasts_at <= now]
        for slot in lasting:
            slot.lasts_at = inf
        if lasting:
            receiver.note_lasting([slot.current for slot in lasting])
        return now + (START_DELAY if len(lasting) < len(slots) else _CHECK_INTERVAL)

    def _kill_if_overdue(self, receiver: Receiver) -> bool:
        """Kill the process if a job has outlasted its time limit, because a thread cannot be stopped otherwise."""
        now = time.monotonic()
        with self._changed:
            overdue = [slot for slot in self._slots.values() if now >= slot.deadline + _CANCEL_TIMEOUT]
            self._has_overdue_job = bool(overdue)
            self._changed.notify_all()
            has_neighbors = len(overdue) < len(self._slots)
        if not overdue or (
            has_neighbors and now < min(slot.deadline for slot in overdue) + _NEIGHBOR_TIMEOUT
        ):
            return False
        stacks = self._request_stacks([slot.current.attempt.job for slot in overdue])
        self._end(0)
        endings = []
        with self._changed:
            for slot, stack in zip(overdue, stacks, strict=True):
                if stack.is_waiting:  # another job may have blocked the event loop
                    continue
                del self._slots[slot.current.attempt.job]
                stage: Stage = "failed" if slot.current.tries else "not started"
                endings.append((slot.current, outcome_of_time_limit(stage, slot.limit, stack)))
            receiver.note_ends(endings)
        self._has_culprit = bool(endings)
        return True
