"""Transactions over two real PostgreSQL servers: whatever dies at whatever step, nothing stays half-done."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
from database_servers import Postgres

import coterie
import coterie.aio
from support.programs import read_program, run_python
from support.waiting import eventually

psycopg = pytest.importorskip("psycopg", reason="`make test-servers` installs it")


@pytest.fixture(scope="module")
def postgres() -> Iterator[tuple[Postgres, Postgres]]:
    with Postgres() as one, Postgres() as other:
        yield one, other


@pytest.fixture
def databases(postgres: tuple[Postgres, Postgres]) -> tuple[Postgres, Postgres]:
    """Two databases with an account of 100 each."""
    for server in postgres:
        with server.connect() as connection:
            connection.execute("TRUNCATE accounts, checked")
            connection.execute("INSERT INTO accounts VALUES ('all', 100)")
    return postgres


@pytest.fixture(scope="module")
def cluster() -> Iterator[coterie.Cluster]:
    with coterie.Cluster(3) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: coterie.Cluster) -> Iterator[coterie.client.Client]:
    with cluster.connect(timeout=20) as client:
        yield client


@pytest.fixture
def short_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count each block as short, however busy the machine is."""
    for kind in "sync", "async":
        monkeypatch.setattr(f"coterie._cluster.recipes.transactions.intents_{kind}._EARLY_MAX", 60)


def move(client: Any, one: Any, other: Any, amount: int = 1, *, fails: bool = False) -> None:
    with coterie.transaction(client, one, other):
        one.execute("UPDATE accounts SET amount = amount - %s", (amount,))
        other.execute("UPDATE accounts SET amount = amount + %s", (amount,))
        _ = 1 / (not fails)


def test_both_databases_change_or_none(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    one, other = (database.connect() for database in databases)
    with one, other:
        move(client, one, other, 30)
        assert [database.amount() for database in databases] == [70, 130]
        with pytest.raises(psycopg.errors.CheckViolation):
            move(client, one, other, 71)
        with pytest.raises(ZeroDivisionError):
            move(client, one, other, 1, fails=True)
        move(client, one, other)  # the same connections go on
    assert [database.amount() for database in databases] == [69, 131]
    end = time.monotonic() + 20
    while client.kv.count("coterie/transaction/") > 1:  # only the name of the cluster stays
        assert time.monotonic() < end


def test_a_failed_statement_that_the_program_has_caught_rolls_everything_back(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    # PostgreSQL answers PREPARE TRANSACTION without an error then, although it rolls back.
    one, other = (database.connect() for database in databases)

    def work() -> None:
        with coterie.transaction(client, one, other):
            one.execute("UPDATE accounts SET amount = 0")
            with contextlib.suppress(psycopg.errors.CheckViolation):
                other.execute("UPDATE accounts SET amount = -1")

    with one, other:
        with pytest.raises(coterie.RequestError, match="a statement has failed in database 1"):
            work()
        assert [database.amount() for database in databases] == [100, 100]


def test_a_database_that_refuses_to_prepare_rolls_everything_back(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    one, other = (database.connect() for database in databases)

    def work() -> None:
        with coterie.transaction(client, one, other):
            one.execute("UPDATE accounts SET amount = 0")
            other.execute("INSERT INTO checked VALUES (1), (1)")  # checked when it is prepared

    with one, pytest.raises(psycopg.errors.UniqueViolation):
        work()
    assert other.closed
    assert [database.amount() for database in databases] == [100, 100]
    assert [database.prepared() for database in databases] == [0, 0]


def test_a_connection_without_two_phase_methods_is_refused(client: coterie.client.Client) -> None:
    for wrong in ((), ("text",)):
        with pytest.raises(coterie.ConfigError):
            coterie.transaction(client, *wrong)


def test_a_blocking_connection_is_refused_in_asyncio_and_vice_versa(
    cluster: coterie.Cluster, client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    async def main() -> None:
        async with opened(cluster, databases) as (awaited, one, _):
            with pytest.raises(
                coterie.ConfigError, match=r"asynchronous connections need coterie\.aio\.transaction"
            ):
                coterie.transaction(client, one)
            with (
                databases[0].connect() as plain,
                pytest.raises(coterie.ConfigError, match="wrong kind of connection"),
            ):
                coterie.aio.transaction(awaited, plain)

    asyncio.run(main())


@pytest.mark.usefixtures("short_blocks")
def test_a_transaction_is_two_writes_of_the_cluster(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    goes_on = threading.Event()
    monkeypatch.setattr(
        "coterie._cluster.recipes.transactions.databases_sync.sleep", lambda _: goes_on.wait(60)
    )
    with databases[0].connect() as one, databases[1].connect() as other:
        move(client, one, other)
        before = client.kv.range("coterie/transaction/")
        for _ in range(20):
            move(client, one, other)
        after = client.kv.range("coterie/transaction/")
    goes_on.set()
    assert after.revision - before.revision <= 41  # perhaps with the deletion of the first decision
    assert len(after) <= len(before) + 2


@pytest.mark.usefixtures("short_blocks")
def test_old_decisions_get_a_write_of_their_own_only_when_transactions_pause(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The deleting thread meets this one at the start and at the end of each sleep.
    meeting, of_other_tests = threading.Barrier(2, timeout=60), threading.enumerate()

    def sleep(_seconds: float) -> None:
        if threading.current_thread() not in of_other_tests:
            with contextlib.suppress(threading.BrokenBarrierError):
                meeting.wait()
                meeting.wait()

    monkeypatch.setattr("coterie._cluster.recipes.transactions.databases_sync.sleep", sleep)
    with databases[0].connect() as one, databases[1].connect() as other:
        move(client, one, other)
        meeting.wait()
        before = client.kv.range("coterie/transaction/")
        for _ in range(5):
            move(client, one, other)
            meeting.wait()
            meeting.wait()
    after = client.kv.range("coterie/transaction/")
    meeting.abort()
    assert after.revision == before.revision + 10
    eventually(lambda: client.kv.count("coterie/transaction/") == len(before))


@contextlib.asynccontextmanager
async def opened(cluster: coterie.Cluster, databases: tuple[Postgres, Postgres]) -> AsyncIterator[Any]:
    async with (
        coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=20) as client,
        await psycopg.AsyncConnection.connect(databases[0].address) as one,
        await psycopg.AsyncConnection.connect(databases[1].address) as other,
    ):
        yield client, one, other


async def move_in_a_task(client: Any, one: Any, other: Any, amount: int = 1) -> None:
    async with coterie.aio.transaction(client, one, other):
        await other.execute("UPDATE accounts SET amount = amount + %s", (amount,))
        await one.execute("UPDATE accounts SET amount = amount - %s", (amount,))


def test_tasks_change_both_databases_or_none(
    cluster: coterie.Cluster, databases: tuple[Postgres, Postgres]
) -> None:
    async def main() -> None:
        async with opened(cluster, databases) as (client, one, other):
            await move_in_a_task(client, one, other, 30)
            with pytest.raises(psycopg.errors.CheckViolation):
                await move_in_a_task(client, one, other, 71)
            await move_in_a_task(client, one, other)
            assert await coterie.aio.recover(client, one, other) == []

    asyncio.run(main())
    assert [database.amount() for database in databases] == [69, 131]


def test_tasks_that_deadlock_between_databases_end(
    cluster: coterie.Cluster, databases: tuple[Postgres, Postgres]
) -> None:
    async def transfer(meeting: asyncio.Barrier, order: int, timeout: float) -> None:  # noqa: ASYNC109 - it is passed on
        async with opened(cluster, databases) as (client, *connections):
            payer, payee = connections[::order]
            async with coterie.aio.transaction(client, payer, payee, timeout=timeout):
                await payer.execute("UPDATE accounts SET amount = amount - 1")
                await meeting.wait()
                await payee.execute("UPDATE accounts SET amount = amount + 1")

    async def main() -> None:
        meeting = asyncio.Barrier(2)
        winner = asyncio.create_task(transfer(meeting, 1, 60))
        with pytest.raises(psycopg.errors.LockNotAvailable, match="pass a greater timeout"):
            await transfer(meeting, -1, 0.3)
        await winner

    asyncio.run(main())
    assert [database.amount() for database in databases] == [99, 101]


def test_a_cancellation_at_any_step_leaves_nothing_to_recover(
    cluster: coterie.Cluster, databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    steps_left, tasks = [0], list[asyncio.Task[None]]()

    async def step() -> None:
        steps_left[0] -= 1
        if steps_left[0] == -1:
            tasks[-1].cancel()
            await asyncio.sleep(0)

    def cancelling(function: Any) -> Any:
        async def call(*args: Any) -> Any:
            await step()
            result = await function(*args)
            await step()
            return result

        return call

    for name in "tpc_begin", "tpc_prepare", "tpc_commit":
        monkeypatch.setattr(psycopg.AsyncConnection, name, cancelling(getattr(psycopg.AsyncConnection, name)))
    kind = coterie.aio.DatabaseTransaction
    monkeypatch.setattr(kind, "_decide", cancelling(kind._decide))

    async def main() -> None:
        moved = 0
        for number in range(14):
            async with opened(cluster, databases) as (client, one, other):
                steps_left[0] = number
                tasks.append(asyncio.create_task(move_in_a_task(client, one, other)))
                with pytest.raises(asyncio.CancelledError) as caught:
                    await tasks[-1]
                moved += "Everything was committed." in getattr(caught.value, "__notes__", [])
                assert [database.prepared() for database in databases] == [0, 0], number
                assert [database.amount() for database in databases] == [100 - moved, 100 + moved], number
        assert moved == 5, "after the decision, and before and after each commit"

    asyncio.run(main())


def test_a_cancelled_task_leaves_a_database_that_hangs_to_recovery(
    cluster: coterie.Cluster, databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.transactions.databases._GRACE", 0.01)

    async def main() -> None:
        async with opened(cluster, databases) as (client, one, other):

            async def hang() -> None:
                task.cancel()
                await asyncio.sleep(60)

            one.tpc_commit = other.tpc_commit = hang
            task = asyncio.create_task(move_in_a_task(client, one, other))
            with pytest.raises(asyncio.CancelledError, match="everything is committed, but 2 of 2"):
                await task
            async with opened(cluster, databases) as again:
                assert [part.outcome for part in await coterie.aio.recover(*again)] == ["committed"] * 2

    asyncio.run(main())
    assert [database.amount() for database in databases] == [99, 101]


@pytest.mark.parametrize(
    "statements", [["ROLLBACK"], ["ROLLBACK", "SELECT 1"], ["COMMIT"], ["COMMIT", "BEGIN"]], ids=" ".join
)
def test_a_statement_that_ends_a_part_is_noticed_before_the_others_commit(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres], statements: list[str]
) -> None:
    def work(*, fails: bool) -> None:
        with coterie.transaction(client, one, other):
            one.execute("UPDATE accounts SET amount = 0")
            for statement in statements:
                other.execute(statement)
            _ = 1 / (not fails)

    with databases[0].connect() as one, databases[1].connect() as other:
        with pytest.raises(coterie.RequestError, match=r"COMMIT or ROLLBACK .* database 1"):
            work(fails=False)
        with pytest.raises(ZeroDivisionError, match=r"COMMIT or ROLLBACK .* database 1"):
            work(fails=True)
        with coterie.transaction(client, one, other), other.transaction(force_rollback=True):
            other.execute("UPDATE accounts SET amount = 0")  # a savepoint does not end the part
        move(client, one, other)
    assert [database.amount() for database in databases] == [99, 101]


def recover_all(client: coterie.client.Client, databases: tuple[Postgres, Postgres]) -> None:
    end = time.monotonic() + 8  # less than the ttl of the lock
    with databases[0].connect() as one, databases[1].connect() as other:
        while coterie.recover(client, one, other):
            assert time.monotonic() < end


def before_prepare(connection: Any, action: Callable[[], object]) -> None:
    prepare = connection.tpc_prepare
    connection.tpc_prepare = lambda: (action(), prepare())[1]


def intent_of(transaction: Any) -> str:
    return f"coterie/transaction/{transaction.name}/intent"


@pytest.mark.usefixtures("short_blocks")
def test_after_a_short_transaction_the_next_intent_is_stored_while_the_block_runs(
    cluster: coterie.Cluster, client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    async def main() -> None:
        async with opened(cluster, databases) as (awaited, one, other):
            await move_in_a_task(awaited, one, other)
            async with coterie.aio.transaction(awaited, one, other) as transaction:
                await asyncio.to_thread(eventually, lambda: intent_of(transaction) in client.kv)

    asyncio.run(main())
    with databases[0].connect() as one, databases[1].connect() as other:
        with coterie.transaction(client, one, other) as transaction:
            assert intent_of(transaction) not in client.kv
        with coterie.transaction(client, one, other) as transaction:
            eventually(lambda: intent_of(transaction) in client.kv)


@pytest.mark.usefixtures("short_blocks")
def test_nothing_is_prepared_while_an_early_intent_is_unconfirmed(
    databases: tuple[Postgres, Postgres],
) -> None:
    with coterie.Cluster(1, processes=True) as cluster, cluster.connect(timeout=20) as client:
        with databases[0].connect() as one, databases[1].connect() as other:
            move(client, one, other)
            before_prepare(one, lambda: pytest.fail("prepared without an intent"))
            cluster.pause(0)
            with (
                pytest.raises(coterie.UnavailableError),
                coterie.transaction(client, one, other, timeout=0.3),
            ):
                one.execute("UPDATE accounts SET amount = 0")
        cluster.resume(0)
    assert [(database.amount(), database.prepared()) for database in databases] == [(99, 0), (101, 0)]


@pytest.mark.usefixtures("short_blocks")
def test_the_time_of_a_long_block_does_not_count_against_the_timeout_of_its_early_intent(
    databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    with coterie.Cluster(1, processes=True) as cluster, cluster.connect(timeout=20) as client:
        with databases[0].connect() as one, databases[1].connect() as other:
            move(client, one, other)
            monkeypatch.setattr("coterie._cluster.recipes.transactions.intents_sync._EARLY_MAX", 0.01)
            cluster.pause(0)
            outage = threading.Timer(2.3, cluster.resume, [0])
            outage.start()
            try:
                with coterie.transaction(client, one, other, timeout=2):
                    one.execute("UPDATE accounts SET amount = 0")
                    time.sleep(1.7)
            finally:
                outage.join()
        assert [(database.amount(), database.prepared()) for database in databases] == [(0, 0), (101, 0)]


@pytest.mark.usefixtures("short_blocks")
def test_a_client_that_closes_after_a_failed_block_leaves_no_early_intent(
    cluster: coterie.Cluster, client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    with cluster.connect(timeout=20) as own, databases[0].connect() as one, databases[1].connect() as other:
        move(own, one, other)
        with contextlib.suppress(ZeroDivisionError), coterie.transaction(own, one, other) as transaction:
            eventually(lambda: intent_of(transaction) in client.kv)
            _ = 1 / 0
    assert intent_of(transaction) not in client.kv


@pytest.mark.usefixtures("short_blocks")
@pytest.mark.parametrize("fails", [False, True])
def test_an_early_intent_is_withdrawn_from_a_long_or_failed_block_and_stored_again_to_prepare(
    client: coterie.client.Client,
    databases: tuple[Postgres, Postgres],
    monkeypatch: pytest.MonkeyPatch,
    fails: bool,
) -> None:
    def wait_for_withdrawal() -> None:
        with client.watch(intent_of(transaction), start_revision=start) as watch:
            assert [next(watch).kind, next(watch).kind] == ["put", "delete"]

    has_intent = []
    with databases[0].connect() as one, databases[1].connect() as other:
        move(client, one, other)
        start = client.status().revision
        monkeypatch.setattr("coterie._cluster.recipes.transactions.intents_sync._EARLY_MAX", 0.01)
        before_prepare(one, lambda: has_intent.append(intent_of(transaction) in client.kv))
        with contextlib.suppress(ZeroDivisionError), coterie.transaction(client, one, other) as transaction:
            _ = 1 / (not fails)
            wait_for_withdrawal()
    wait_for_withdrawal()
    assert has_intent == ([] if fails else [True])


def test_a_cluster_that_falls_silent_in_the_block_leaves_nothing_prepared(
    databases: tuple[Postgres, Postgres],
) -> None:
    def work() -> None:
        with coterie.transaction(client, one, other, timeout=0.5):
            one.execute("UPDATE accounts SET amount = 0")
            cluster.pause(0)

    with coterie.Cluster(1, processes=True) as cluster, cluster.connect(timeout=20) as client:
        one, other = (database.connect() for database in databases)
        with one, other, pytest.raises(coterie.UnavailableError):
            work()
        cluster.resume(0)
    assert [(database.amount(), database.prepared()) for database in databases] == [(100, 0)] * 2


def test_the_timeout_bounds_the_wait_for_a_silent_cluster(databases: tuple[Postgres, Postgres]) -> None:
    def work() -> None:
        with coterie.transaction(client, one, other, timeout=0.5):
            for connection in one, other:
                connection.execute("UPDATE accounts SET amount = 0")
            before_prepare(one, lambda: cluster.pause(0))

    with coterie.Cluster(1, processes=True) as cluster, cluster.connect(timeout=20) as client:
        one, other = (database.connect() for database in databases)
        start = time.monotonic()
        with pytest.raises(coterie.UnknownOutcomeError, match="recover"):
            work()
        assert time.monotonic() - start < 4
        cluster.resume(0)
        recover_all(client, databases)
    assert databases[0].amount() == databases[1].amount()


@pytest.mark.parametrize("delay", [0.3, 1.5], ids=["while it decides", "while it asks what was decided"])
def test_a_silent_cluster_does_not_swallow_a_cancellation(
    databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch, delay: float
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.transactions.databases._GRACE", 0.2)

    async def work(client: Any, *connections: Any) -> None:
        async with asyncio.timeout(None) as limit, coterie.aio.transaction(client, *connections):
            for connection in connections:
                await connection.execute("UPDATE accounts SET amount = 0")
            loop = asyncio.get_running_loop()
            before_prepare(connections[0], lambda: (cluster.pause(0), limit.reschedule(loop.time() + delay)))

    async def main() -> None:
        async with coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=1) as client:
            connections = [await psycopg.AsyncConnection.connect(each.address) for each in databases]
            start = time.monotonic()
            with pytest.raises(TimeoutError) as caught:
                await work(client, *connections)
            assert time.monotonic() - start < delay + 4
            cluster.resume(0)
            assert "recover" in str(getattr(caught.value.__cause__, "__notes__", []))
            with cluster.connect(timeout=20) as another:
                recover_all(another, databases)

    with coterie.Cluster(1, processes=True) as cluster:
        asyncio.run(main())
    assert databases[0].amount() == databases[1].amount()


def test_a_cancelled_task_waits_only_once_for_a_database_that_hangs(
    cluster: coterie.Cluster,
    client: coterie.client.Client,
    databases: tuple[Postgres, Postgres],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.transactions.databases._GRACE", 0.2)

    async def main() -> None:
        async with opened(cluster, databases) as (awaited, one, other):
            prepare = other.tpc_prepare

            async def hang() -> None:
                await prepare()
                task.cancel()
                await asyncio.sleep(20)

            other.tpc_prepare, other.tpc_rollback = hang, lambda: asyncio.sleep(20)
            task, start = asyncio.create_task(move_in_a_task(awaited, one, other)), time.monotonic()
            with pytest.raises(asyncio.CancelledError, match=r"Nothing is committed.*recover"):
                await task
            assert time.monotonic() - start < 4
            assert [database.prepared() for database in databases] == [0, 1]
            recover_all(client, databases)

    asyncio.run(main())
    assert [database.amount() for database in databases] == [100, 100]


def test_ctrl_c_while_another_thread_commits_says_that_everything_is_committed(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    goes_on = threading.Event()

    def hang() -> None:
        while databases[0].prepared():
            pass
        time.sleep(0.2)  # until the main thread waits for this one
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        goes_on.wait(20)

    with databases[0].connect() as one, contextlib.closing(databases[1].connect()) as other:
        other.tpc_commit = hang
        with pytest.raises(KeyboardInterrupt, match="everything is committed"):
            move(client, one, other)
        goes_on.set()
    recover_all(client, databases)
    assert [database.amount() for database in databases] == [99, 101]


KILLED = read_program(__file__, "die_in_transaction.py")


def test_a_kill_at_any_step_leaves_nothing_half_done(
    cluster: coterie.Cluster, client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    command = ["-c", KILLED, cluster.url, cluster.secret.hex()]
    moved, outcomes = 0, set[str]()
    for step in range(100):
        ended = run_python(*command, str(step), *(database.address for database in databases))
        connections = [database.connect() for database in databases]
        end = time.monotonic() + 20
        while found := coterie.recover(client, *connections):
            assert time.monotonic() < end  # "in progress" until the members notice the death
            outcomes |= {part.outcome for part in found}
        for connection in connections:
            connection.close()
        assert [database.prepared() for database in databases] == [0, 0], step
        amounts = [database.amount() for database in databases]
        assert amounts in ([100 - moved, 100 + moved], [99 - moved, 101 + moved]), step
        moved = 100 - amounts[0]
        if ended.returncode == 0:
            assert ended.stdout == f"done {step}\n"
            assert step == 14, "two calls of each of three methods, and one decision, each before and after"
            break
        assert ended.returncode == -signal.SIGKILL, ended.stderr
    assert outcomes - {"in progress"} == {"committed", "rolled back"}
    assert moved == 6, "committed after the decision, before and after each commit, and in the end"


def test_a_database_that_dies_before_its_commit_completes_it_later(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = (database.connect() for database in databases)
    commit = psycopg.Connection.tpc_commit

    def kill_then_commit(connection: Any, *args: Any) -> None:
        if connection is other:
            databases[1].kill()
        commit(connection, *args)

    with one, monkeypatch.context() as patch:
        patch.setattr(psycopg.Connection, "tpc_commit", kill_then_commit)
        with pytest.raises(coterie.UnknownOutcomeError, match="everything is committed, but 1 of 2"):
            move(client, one, other)
    databases[1].start()
    assert [database.amount() for database in databases] == [99, 100]
    with databases[1].connect() as connection:
        [part] = coterie.recover(client, connection)
    assert (part.database, part.outcome) == (0, "committed")
    assert [database.amount() for database in databases] == [99, 101]


def test_other_backends_keep_decisions_too(
    server: Any, databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    decide = coterie.DatabaseTransaction._decide

    def decide_without_the_lock(transaction: Any) -> bool:
        client.kv.delete(transaction._coordinator.lock.key)
        return decide(transaction)

    with coterie.connect(server.url, timeout=30) as client:
        with databases[0].connect() as one, databases[1].connect() as other:
            move(client, one, other)
            with monkeypatch.context() as patch:
                patch.setattr(psycopg.Connection, "tpc_commit", psycopg.Connection.close)
                patch.setattr(
                    "coterie._cluster.recipes.transactions.databases_sync._Coordinator.forget",
                    lambda *_: None,
                )
                move(client, one, other)  # as if its process had died after the decision
        with databases[0].connect() as one, databases[1].connect() as other:
            assert [part.outcome for part in coterie.recover(client, one, other)] == ["in progress"] * 2
            monkeypatch.setattr(coterie.DatabaseTransaction, "_decide", decide_without_the_lock)
            with pytest.raises(coterie.LockLostError), coterie.transaction(client, one):
                one.execute("INSERT INTO checked VALUES (1)")
            assert [part.outcome for part in coterie.recover(client, one, other)] == ["committed"] * 2
            assert one.execute("SELECT count(*) FROM checked").fetchone() == (0,)
    assert [database.amount() for database in databases] == [98, 102]


def test_a_part_that_was_ended_by_hand_is_reported(
    client: coterie.client.Client, databases: tuple[Postgres, Postgres], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = (database.connect() for database in databases)
    commit = psycopg.Connection.tpc_commit

    def commit_after_an_operator(connection: Any, *args: Any) -> None:
        if connection is other:
            with databases[1].connect() as operator:
                [xid] = operator.tpc_recover()
                operator.tpc_rollback(xid)
        commit(connection, *args)

    monkeypatch.setattr(psycopg.Connection, "tpc_commit", commit_after_an_operator)
    with one, pytest.raises(coterie.UnknownOutcomeError, match="does not exist"):
        move(client, one, other)


def test_recovery_leaves_the_transactions_of_living_processes_alone(
    cluster: coterie.Cluster, client: coterie.client.Client, databases: tuple[Postgres, Postgres]
) -> None:
    stop = threading.Event()

    def work() -> None:
        with (
            cluster.connect(timeout=20) as mine,
            databases[0].connect() as one,
            databases[1].connect() as other,
        ):
            while not stop.is_set():
                move(mine, one, other, 0)

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    outcomes = set()
    with databases[0].connect() as one, databases[1].connect() as other:
        end = time.monotonic() + 2
        while time.monotonic() < end:
            outcomes |= {part.outcome for part in coterie.recover(client, one, other)}
    stop.set()
    for thread in threads:
        thread.join()
    assert outcomes <= {"in progress"}
