"""The threads in which the participants of an atomic commit get their messages."""

import contextlib
import gc
import logging
import pickle
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from coterie import (
    ConfigError,
    UnavailableError,
    UndeliveredDecisionError,
    three_phase_commit,
    two_phase_commit,
)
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
    assert commit(Coordinator(), [*participants, Participant(agrees=agrees)], timeout=TIMEOUT) is agrees
    for participant in participants:
        (thread,) = set(participant.threads)
        thread.join(TIMEOUT)
        assert not thread.is_alive()


def test_concurrent_commits_of_a_participant_have_their_own_threads():
    both = threading.Barrier(2)
    shared = Hooked(prepare=lambda: both.wait(TIMEOUT))
    with ThreadPoolExecutor(2) as callers:
        assert all(
            callers.map(lambda _: two_phase_commit(Coordinator(), [shared], timeout=TIMEOUT), range(2))
        )


def fails(times):
    errors = [ConnectionError()] * times

    def hook():
        if errors:
            raise errors.pop()

    return hook


@pytest.mark.parametrize("commit", [two_phase_commit, three_phase_commit])
def test_by_default_participants_commit_the_work_of_the_callers_thread(commit):
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("create table t(n)")
        connection.execute("insert into t values (1)")
        assert commit(Coordinator(), [Hooked(commit=connection.commit)])
        assert not connection.in_transaction


@pytest.mark.parametrize("commit", [two_phase_commit, three_phase_commit])
@pytest.mark.parametrize("timeout", [TIMEOUT, None])
@pytest.mark.parametrize("word", ["commit", "abort"])
def test_the_error_resends_a_decision_until_each_participant_has_it_once(commit, timeout, word):
    once, twice = Hooked(**{word: fails(1)}), Hooked(**{word: fails(2)})
    last = Participant(agrees=word == "commit")
    with pytest.raises(UndeliveredDecisionError) as caught:
        commit(Coordinator(), [once, twice, last], timeout=timeout)
    error = caught.value
    assert not isinstance(error, UnavailableError)
    assert (error.committed, error.participants, last.told[-1]) == (word == "commit", [once, twice], word)
    with pytest.raises(UndeliveredDecisionError):
        error.resend()
    assert error.participants == [twice]
    error.resend()
    error.resend()
    assert [each.told.count(word) for each in (once, twice, last)] == [1, 1, 1]
    assert len(set(twice.threads)) == 1


@pytest.mark.parametrize("commit", [two_phase_commit, three_phase_commit])
@pytest.mark.parametrize("timeout", [TIMEOUT, None])
@pytest.mark.parametrize("word", ["commit", "abort"])
def test_the_next_transaction_first_delivers_a_pending_decision_once(commit, timeout, word):
    flaky = Hooked(**{word: fails(1)})
    with pytest.raises(UndeliveredDecisionError) as caught:
        commit(Coordinator(), [flaky, Participant(agrees=word == "commit")], timeout=timeout)
    flaky.told.clear()
    commit(Coordinator(), [Participant(agrees=word == "abort"), flaky], timeout=timeout)
    caught.value.resend()
    assert (flaky.told[:2], flaky.told.count(word), caught.value.participants) == ([word, "prepare"], 1, [])
    assert flaky.threads[-len(flaky.told)] is flaky.threads[0]


@pytest.mark.parametrize("name", [None, "a"])
def test_no_transaction_begins_until_a_commit_is_delivered_even_if_its_error_is_dropped(name):
    flaky = Hooked(commit=fails(2))
    coordinator = SimpleNamespace(send=lambda _, word: flaky.receive(word), receive_all=lambda: "ready")
    with contextlib.suppress(UndeliveredDecisionError):
        two_phase_commit(coordinator, [name or flaky])
    with pytest.raises(UnavailableError, match="has not begun"):
        two_phase_commit(coordinator, [name or flaky])
    assert two_phase_commit(coordinator, [name or flaky])
    assert flaky.told == ["prepare", "commit"] * 2


def test_transactions_abort_until_a_participant_that_may_be_prepared_has_its_abort():
    flaky = Hooked(query=fails(1), abort=fails(3))
    assert [three_phase_commit(Coordinator(), [flaky]) for _ in range(3)] == [False, False, True]
    assert flaky.told == ["prepare", "abort", "prepare", "query", "commit"]


def test_a_participant_that_refuses_and_has_nothing_to_undo_blocks_no_transaction():
    participant = Hooked(prepare=fails(1), abort=lambda: 1 / 0)
    assert [two_phase_commit(Coordinator(), [participant]) for _ in range(2)] == [False, True]


def test_a_commit_that_ctrl_c_interrupts_is_completed_by_the_next_transaction():
    def interrupt():
        first.hooks.clear()
        raise KeyboardInterrupt

    first, second = Hooked(commit=interrupt), Participant()
    with pytest.raises(KeyboardInterrupt):
        two_phase_commit(Coordinator(), [first, second])
    assert not two_phase_commit(Coordinator(), [first, second, Participant(agrees=False)])
    assert first.told == second.told == ["prepare", "commit", "prepare", "abort"]


@pytest.mark.slow
def test_the_next_transaction_does_not_repeat_a_commit_that_is_still_running():
    gate = threading.Event()
    slow = Hooked(commit=lambda: gate.wait(TIMEOUT))
    with pytest.raises(UndeliveredDecisionError):
        two_phase_commit(Coordinator(), [slow], timeout=SHORT)
    with pytest.raises(UnavailableError, match="has not begun"):
        two_phase_commit(Coordinator(), [slow], timeout=SHORT)
    gate.set()
    slow.threads[0].join(TIMEOUT)
    assert two_phase_commit(Coordinator(), [slow])
    assert slow.told == ["prepare", "commit"] * 2


def test_a_failed_abort_of_a_participant_that_has_refused_is_no_error():
    refusing = Hooked(abort=fails(1))
    refusing.agrees = False
    assert not two_phase_commit(Coordinator(), [refusing])
    assert not three_phase_commit(Coordinator(), [Hooked(query=fails(1), abort=fails(1))])


def test_the_thread_that_would_resend_ends_with_the_participant(monkeypatch):
    monkeypatch.setattr(logging.getLogger("coterie.commit"), "disabled", True)  # a record keeps the traceback
    participant = Hooked(commit=lambda: 1 / 0)
    with contextlib.suppress(UndeliveredDecisionError):
        two_phase_commit(Coordinator(), [participant], timeout=TIMEOUT)
    thread = participant.threads[0]
    del participant
    deadline = time.monotonic() + TIMEOUT
    while thread.is_alive() and time.monotonic() < deadline:
        gc.collect()
        thread.join(0.01)
    assert not thread.is_alive()


def test_a_pickled_error_keeps_the_outcome_but_cannot_resend():
    with pytest.raises(UndeliveredDecisionError) as caught:
        two_phase_commit(Coordinator(), [Hooked(commit=fails(1))])
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (copy.committed, copy.participants) == (True, ["Hooked(agrees=True, committed=None)"])
    with pytest.raises(RuntimeError, match="where it was raised"):
        copy.resend()


@pytest.mark.slow
def test_a_commit_that_was_only_slow_is_not_resent():
    gate = threading.Event()
    slow = Hooked(commit=lambda: gate.wait(TIMEOUT))
    with pytest.raises(UndeliveredDecisionError) as caught:
        two_phase_commit(Coordinator(), [slow], timeout=SHORT)
    gate.set()
    caught.value.resend()
    assert slow.told == ["prepare", "commit"]


@pytest.mark.slow
def test_the_next_commit_waits_for_a_late_prepare_and_its_abort():
    late = Held()
    assert not two_phase_commit(Coordinator(), [late], timeout=SHORT)
    threading.Timer(0.1, late.gate.set).start()
    assert two_phase_commit(Coordinator(), [late], timeout=TIMEOUT)
    assert late.told == ["prepare", "abort", "prepare", "commit"]
    assert late.threads[::2] == late.threads[1::2]


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [SHORT, None])
def test_a_lost_prepare_is_aborted_and_blocks_no_later_commit(timeout):
    lost = Held()
    assert not two_phase_commit(Coordinator(), [lost], timeout=SHORT)
    lost.hooks.clear()
    for _ in range(2):
        assert two_phase_commit(Coordinator(), [Participant(), lost], timeout=timeout)
    assert lost.told == ["abort", "prepare", "commit", "prepare", "commit"]
    lost.release()


@pytest.mark.slow
def test_late_messages_leave_the_answers_of_another_commit_alone(caplog):
    coordinator, late = Coordinator(), Held(abort=lambda: 1 / 0)
    late.agrees = False
    assert not two_phase_commit(coordinator, [late], timeout=SHORT)
    assert two_phase_commit(coordinator, [Participant(), Hooked(prepare=late.release), Participant()])
    assert "failed: ZeroDivisionError" in caplog.text


@pytest.mark.slow
def test_a_late_name_delays_only_its_own_coordinator():
    def coordinator_of(participant):
        return SimpleNamespace(send=lambda _, word: participant.receive(word), receive_all=lambda: "ready")

    late = Held()
    coordinator = coordinator_of(late)
    assert not two_phase_commit(coordinator, ["a"], timeout=SHORT)
    other = Participant()
    assert two_phase_commit(coordinator_of(other), ["a"], timeout=SHORT)
    assert other.told == ["prepare", "commit"]
    late.release()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "ending"), [(1, "prepare\nabort\n"), (1000, "may never get the decision\n")]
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


@pytest.mark.parametrize(
    ("answer", "is_committed"),
    [(np.True_, True), (np.False_, False), (np.int64(1), False), (np.array([True, False]), False)],
)
def test_a_comparison_in_numpy_is_an_answer(answer, is_committed):
    participant = SimpleNamespace(receive=lambda word: answer)
    assert two_phase_commit(Coordinator(), [participant]) is is_committed


def test_an_object_with_methods_that_its_coordinator_never_calls_is_refused_before_any_message():
    class Store:
        def prepare(self):
            return True

        def commit(self):
            self.is_stored = True

    class Calling(Coordinator):
        def send(self, participant, word):
            super().send(SimpleNamespace(receive=lambda word: getattr(participant, word)()), word)

    first, store = Participant(), Store()
    with pytest.raises(ConfigError, match=r"Store\.prepare would never be called"):
        two_phase_commit(Coordinator(), [first, store])
    assert first.told == []
    assert two_phase_commit(Calling(), [store])
    assert store.is_stored


def test_an_async_receive_is_refused_before_any_message():
    class Waiting(Participant):
        async def receive(self, word):
            return super().receive(word)

    first = Participant()
    with pytest.raises(ConfigError, match="without `async`"):
        two_phase_commit(Coordinator(), [first, Waiting()])
    assert first.told == []
