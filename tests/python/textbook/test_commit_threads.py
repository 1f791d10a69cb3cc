"""The threads in which the participants of an atomic commit get their messages."""

import contextlib
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from coterie import three_phase_commit, two_phase_commit
from coterie.textbook import Coordinator, Participant
from support.programs import run_python
from support.waiting import TIMEOUT

# The timeout that a held participant misses. All others have to meet it.
SHORT = 0.5


class Hooked(Participant):
    """Records the thread of each message, and calls a function before it answers."""

    def __init__(self, **hooks):
        super().__init__()
        self.hooks, self.threads = hooks, []

    def receive(self, word):
        self.threads.append(threading.current_thread())
        self.hooks.get(word, lambda: None)()
        return super().receive(word)


class Held(Hooked):
    """Answers "prepare" only after `release`."""

    def __init__(self, **hooks):
        self.gate = threading.Event()
        super().__init__(prepare=lambda: self.gate.wait(TIMEOUT), **hooks)

    def release(self):
        self.gate.set()
        self.threads[0].join(TIMEOUT)


@pytest.mark.parametrize("commit", [two_phase_commit, three_phase_commit])
@pytest.mark.parametrize("agrees", [True, False])
def test_a_participant_gets_all_messages_of_a_commit_in_one_thread_that_then_ends(commit, agrees):
    participants = [Hooked(), Hooked()]
    assert commit(Coordinator(), [*participants, Participant(agrees=agrees)]) is agrees
    for participant in participants:
        (thread,) = set(participant.threads)
        thread.join(TIMEOUT)
        assert not thread.is_alive()


def test_concurrent_commits_of_a_participant_have_their_own_threads():
    both = threading.Barrier(2)
    shared = Hooked(prepare=lambda: both.wait(TIMEOUT))
    with ThreadPoolExecutor(2) as callers:
        assert all(callers.map(lambda _: two_phase_commit(Coordinator(), [shared]), range(2)))


def test_the_log_names_the_timeout_that_a_sqlite_connection_needs(caplog):
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        participant = Hooked(prepare=lambda: connection.execute("select 1"))
        assert not two_phase_commit(Coordinator(), [participant])
        assert "pass timeout=None" in caplog.text
        assert two_phase_commit(Coordinator(), [participant], timeout=None)


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [TIMEOUT, None])
def test_an_abort_and_later_commits_wait_for_a_late_prepare(timeout):
    late = Held()
    for _ in range(2):
        assert not two_phase_commit(Coordinator(), [late], timeout=SHORT)
    assert len(late.threads) == 1
    assert two_phase_commit(Coordinator(), [Hooked(prepare=late.gate.set), late], timeout=timeout)
    assert late.told == ["prepare", "abort", "prepare", "abort", "prepare", "commit"]
    assert late.threads[::2] == late.threads[1::2]


@pytest.mark.slow
def test_late_messages_leave_the_answers_of_another_commit_alone(caplog):
    coordinator, late = Coordinator(), Held(abort=lambda: 1 / 0)
    late.agrees = False
    assert not two_phase_commit(coordinator, [late], timeout=SHORT)
    assert two_phase_commit(coordinator, [Participant(), Hooked(prepare=late.release), Participant()])
    assert "has not received 'abort': ZeroDivisionError" in caplog.text


@pytest.mark.slow
def test_a_late_name_delays_only_its_own_coordinator():
    def coordinator_of(participant):
        return SimpleNamespace(send=lambda _, word: participant.receive(word), receive_all=lambda: "ready")

    late = Held()
    coordinator = coordinator_of(late)
    for _ in range(2):
        assert not two_phase_commit(coordinator, ["a"], timeout=SHORT)
    assert two_phase_commit(coordinator_of(Participant()), ["a"], timeout=SHORT)
    assert len(late.threads) == 1
    late.release()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "ending"), [(1, "prepare\nabort\n"), (1000, "may never get its 'abort'\n")]
)
def test_an_exiting_program_waits_briefly_for_a_late_participant(seconds, ending):
    program = f"""
import sys, time, coterie.textbook
class Slow:
    def receive(self, word):
        time.sleep({seconds} if word == "prepare" else 0)
        print(word, file=sys.stderr)
coterie.two_phase_commit(coterie.textbook.Coordinator(), [Slow()], timeout=0.05)
"""
    assert run_python("-c", program).stderr.endswith(ending)


def test_a_coordinator_may_keep_its_own_answers():
    class ByParticipant(Coordinator):
        def __init__(self):
            super().__init__()
            self._answers = {}

        def send(self, participant, word):
            self._answers[id(participant)] = participant.receive(word)

        def receive_all(self):
            return list(self._answers.values())

    assert two_phase_commit(ByParticipant(), [Participant()])


@pytest.mark.slow
def test_a_commit_does_not_wait_for_a_late_thread_that_waits_for_it():
    def commit_again():
        assert not two_phase_commit(Coordinator(), [shared], timeout=SHORT)

    row = threading.Lock()
    acquired = []
    shared = Hooked(prepare=lambda: acquired.append(row.acquire(timeout=10)), commit=row.release)
    assert two_phase_commit(Coordinator(), [shared, Hooked(prepare=commit_again)], timeout=None)
    shared.threads[1].join(TIMEOUT)
    assert acquired == [True, True]
