"""The outcome of each item of a map: a result, an error or a dead worker."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from multiprocessing.pool import MaybeEncodingError  # type: ignore[attr-defined]
from typing import Any

import pytest

from coterie import Outcome, Pool, StoppedError, WorkerDiedError

BACKENDS: list[Any] = ["process", "thread"]


@pytest.fixture(params=BACKENDS)
def pool(request: pytest.FixtureRequest) -> Iterator[Pool]:
    with Pool(2, backend=request.param) as pool:
        yield pool


@pytest.mark.slow
def test_each_item_has_an_outcome(pool: Pool) -> None:
    outcomes = list(pool.imap(lambda x: 6 // x, [3, 0, 1], outcomes=True))
    assert [outcome.index for outcome in outcomes] == [0, 1, 2]
    assert [outcome.ok for outcome in outcomes] == [True, False, True]
    assert [outcome.value for outcome in outcomes] == [2, None, 6]
    assert isinstance(outcomes[1].error, ZeroDivisionError)
    assert outcomes[2].get() == 6
    with pytest.raises(ZeroDivisionError):
        outcomes[1].get()
    with pytest.raises(AttributeError):
        outcomes[0].value = 3  # type: ignore[misc]


@pytest.mark.slow
def test_unordered_outcomes_carry_their_indices(pool: Pool) -> None:
    outcomes = list(pool.imap_unordered(lambda x: x * x, range(2000), outcomes=True))
    assert sorted(outcome.index for outcome in outcomes) == list(range(2000))
    assert all(outcome.value == outcome.index**2 for outcome in outcomes)


@pytest.mark.slow
def test_a_returned_exception_is_not_an_error(pool: Pool) -> None:
    (outcome,) = pool.imap(lambda _: ValueError("told"), [0], outcomes=True)
    assert outcome.ok
    assert isinstance(outcome.value, ValueError)


@pytest.mark.slow
def test_a_dead_worker_is_the_outcome_of_its_item() -> None:
    with Pool(2) as pool:
        outcomes = list(pool.imap(lambda x: os._exit(1) if x == 5 else x, range(10), outcomes=True))
    assert [outcome.index for outcome in outcomes if not outcome.ok] == [5]
    assert isinstance(outcomes[5].error, WorkerDiedError)
    assert outcomes[9] == Outcome(9, 9)


def test_an_input_that_fails_fails_the_iteration_and_no_item(pool: Pool) -> None:
    def numbers() -> Iterator[int]:
        yield 1
        raise LookupError("no more")

    results = pool.imap(lambda x: x, numbers(), outcomes=True)
    assert next(results) == Outcome(0, 1)
    with pytest.raises(LookupError):
        next(results)


def test_a_lazy_map_that_was_terminated_does_not_look_finished() -> None:
    pool = Pool(2)
    results = pool.imap(time.sleep, [60] * 2)
    pool.terminate()
    with pytest.raises(StoppedError):
        next(results)


class Unspeakable:
    def __reduce__(self) -> Any:
        raise ValueError("it cannot be pickled")

    def __repr__(self) -> str:
        raise ValueError("nor printed")


def test_a_result_that_can_neither_be_pickled_nor_printed_says_so() -> None:
    message = r"Unspeakable whose repr raises .* pickled"
    with Pool(1) as pool, pytest.raises(MaybeEncodingError, match=message):
        pool.map(lambda _: Unspeakable(), [1])
