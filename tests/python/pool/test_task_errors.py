"""Exceptions arrive with their class, message, attributes and cause, whatever their constructor."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest

import coterie
import coterie.array as ca
import coterie.bag as cb
from coterie import Executor, Pool, TaskError, aio
from coterie._base.contexts import contextmanager
from coterie._pool.failures import dump_failure, rebuild_error
from support.programs import output_of, read_program
from support.serialization.odd_errors import (
    ERRORS,
    BuildsMessageError,
    FrozenError,
    check_arrival,
    described,
    fail,
)
from support.waiting import TIMEOUT


@pytest.fixture(scope="module")
def pool() -> Iterator[Pool]:
    with Pool(1) as pool:
        yield pool


@pytest.fixture(scope="module")
def executor() -> Iterator[Executor]:
    with Executor(1) as executor:
        yield executor


@pytest.mark.parametrize("name", ERRORS)
def test_an_exception_arrives_from_a_pool(pool: Pool, executor: Executor, name: str) -> None:
    task = functools.partial(fail, name=name)
    check_arrival(lambda: pool.map(task, [1, 2]), name)
    check_arrival(lambda: pool.apply(task, (1,)), name)
    check_arrival(lambda: next(pool.imap(task, [1])), name)
    check_arrival(lambda: executor.submit(task, 1).result(TIMEOUT), name)
    check_arrival(lambda: list(executor.map(task, [1])), name)


@pytest.mark.parametrize("name", ["builds its message", "keywords", "frozen", "slots", "OSError", "group"])
def test_an_exception_may_be_an_argument_or_a_result(pool: Pool, name: str) -> None:
    error = ERRORS[name]()
    returned = pool.map(list, [(1, error), (2, error)])
    assert [described(each) for _, each in returned] == [described(error)] * 2


def test_a_frozen_exception_arrives_in_an_event_loop() -> None:
    async def main() -> None:
        async with aio.Pool(1) as pool:
            await pool.apply(fail, (1, "frozen"))

    check_arrival(lambda: asyncio.run(main()), "frozen")


@pytest.mark.slow
@pytest.mark.parametrize("name", ERRORS)
def test_an_exception_arrives_from_bags_and_arrays(name: str, tmp_path: Path) -> None:
    (tmp_path / "lines").write_text("a\nb\n")
    for bag in cb.range(2, npartitions=2), cb.read_text(tmp_path / "lines"):
        for scheduler in "processes", "synchronous":
            check_arrival(functools.partial(bag.map(fail, name).compute, scheduler=scheduler), name)
    check_arrival(ca.ones(4, chunks=2).map_blocks(fail, name, dtype=float).compute, name)


ELSEWHERE = read_program(__file__, "raise_odd_errors.py")


@pytest.mark.slow
@pytest.mark.parametrize(
    "where", ["spawn", "tblib", pytest.param("dask", marks=pytest.mark.requires(package="distributed"))]
)
def test_exceptions_arrive_wherever_the_task_runs(where: str) -> None:
    assert output_of("-c", ELSEWHERE, where, cwd=Path(__file__).parents[2]) == "arrived\n"


def sent(error: BaseException) -> Any:
    return rebuild_error(dump_failure(error), "a task")


class Connection:
    def __init__(self) -> None:
        self.host = "primary"
        self.lock = threading.Lock()

    def __repr__(self) -> str:
        return "<connection>"


class Unloadable:
    def __reduce__(self) -> Any:
        return int, ("no number",)


class ClosedError(Exception):
    def __str__(self) -> str:
        return f"{self.args[0].host} is closed"


def test_a_part_that_cannot_be_pickled_is_replaced_by_its_text() -> None:
    arrived = sent(ValueError({"row": 1}, Connection()))
    assert arrived.args[0] == {"row": 1}
    assert str(arrived) == "({'row': 1}, <connection>)"
    assert arrived.__notes__ == ["These parts of the exception could not be sent from the worker: args"]


def test_a_message_that_is_built_from_a_lost_part_stays() -> None:
    arrived = sent(ClosedError(Connection()))
    assert isinstance(arrived, ClosedError)
    assert str(arrived) == "primary is closed"


@pytest.mark.parametrize("kind", [ValueError, KeyError])
def test_a_part_that_cannot_be_unpickled_costs_neither_class_nor_message(kind: type[Exception]) -> None:
    error = kind(Unloadable())
    arrived = sent(error)
    assert (type(arrived), str(arrived)) == (kind, str(error))
    assert "no number" in arrived.__notes__[-1]


def test_a_bad_cause_does_not_affect_its_effect() -> None:
    error = ValueError({"row": 1})
    error.__cause__ = KeyError(Unloadable())
    error.__cause__.__cause__ = error
    arrived = sent(error)
    assert arrived.args == ({"row": 1},)
    assert type(arrived.__cause__.__cause__) is KeyError


def test_a_long_chain_of_causes_stays_small() -> None:
    error = ERRORS["inherited reducer"]()
    for _ in range(40):
        later = ERRORS["inherited reducer"]()
        later.__cause__ = error
        error = later
    assert len(dump_failure(error)) < 100_000


def test_the_members_of_a_group_keep_their_causes_and_notes() -> None:
    member = BuildsMessageError(1)
    member.__cause__ = FrozenError(2)
    member.add_note("in the second file")
    (arrived,) = sent(ExceptionGroup("all", [member])).exceptions
    assert (arrived.__cause__, arrived.__notes__) == (FrozenError(2), ["in the second file"])


def test_an_exception_whose_class_exists_only_in_the_worker_is_described(pool: Pool, tmp_path: Path) -> None:
    def raise_it() -> None:
        import importlib  # noqa: PLC0415 - only the worker may import the module
        import sys  # noqa: PLC0415 - the same

        sys.path.append(str(tmp_path))
        raise importlib.import_module("only_in_worker").OwnError("what went wrong")

    (tmp_path / "only_in_worker.py").write_text("class OwnError(Exception): pass")
    with pytest.raises(TaskError, match="OwnError: what went wrong"):
        pool.apply(raise_it)


@pytest.mark.parametrize("error", [FrozenError(1), StopIteration(), KeyboardInterrupt()], ids=repr)
def test_any_exception_passes_through_a_context_unchanged(error: BaseException) -> None:
    @coterie.use_engine(None)
    def raise_it() -> NoReturn:
        raise error

    for _ in range(2):
        with pytest.raises(type(error)) as caught:
            raise_it()
        assert caught.value is error


def test_a_context_may_suppress_or_replace_an_exception() -> None:
    @contextmanager
    def translating() -> Iterator[None]:
        try:
            yield
        except KeyError:
            pass
        except IndexError as error:
            raise ValueError("replaced") from error

    with translating():
        raise KeyError
    with pytest.raises(ValueError, match="replaced"), translating():
        raise IndexError


class HiddenDictError(ValueError):
    """Has attributes but no ``__dict__``, like a class that mypyc has compiled."""

    __dict__ = property()


def raise_with_hidden_dict():
    error = HiddenDictError("cannot parse")
    error.line = 3
    raise error


def test_an_exception_whose_class_hides_its_dict_keeps_its_attributes():
    with Pool(1) as pool, pytest.raises(HiddenDictError, match="cannot parse") as raised:
        pool.apply(raise_with_hidden_dict)
    assert raised.value.line == 3
