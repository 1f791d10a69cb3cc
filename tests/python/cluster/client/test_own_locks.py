"""A thread or a task is warned when it starts to wait without a limit for a lock that it holds."""

import asyncio
import threading
import warnings

import pytest

import coterie
import coterie.aio

pytestmark = pytest.mark.filterwarnings("error")
WARNING = "'door', which the same thread or task already holds.*rlock"


@pytest.fixture
def client():
    with coterie.connect("memory:own") as client:
        yield client


def test_the_wait_goes_on_after_one_warning_at_the_callers_line(client, monkeypatch) -> None:
    held = client.lock("door")
    held.acquire()
    shown = []

    def release(message, _category, filename, *_):
        shown.append((str(message)[:35], filename))
        held.release()

    warnings.simplefilter("always")
    monkeypatch.setattr(warnings, "showwarning", release)
    with client.lock("door"):
        assert shown == [("this call waits for the lock 'door'", __file__)]


def test_it_knows_dropped_objects_and_other_clients_of_the_store(client) -> None:
    client.lock("door").acquire()
    with coterie.connect("memory:own") as second:
        for lock in (client.lock("door"), client.rlock("door"), second.lock("door")):
            with pytest.raises(RuntimeWarning, match=WARNING):
                lock.acquire()


def test_a_reader_is_warned_only_if_it_wants_to_write(client) -> None:
    table = client.rwlock("door")
    with table.reading(), table.reading(), pytest.raises(RuntimeWarning, match=WARNING):
        table.writing().acquire()


def test_waits_that_end_are_silent(client) -> None:
    with coterie.connect("memory:") as one, coterie.connect("memory:") as other:
        assert one.lock("door").acquire()
        with other.lock("door"), one.rwlock("door").writing():
            assert not one.lock("door").acquire(timeout=0.01)
    with client.rlock("door"), client.rlock("door"):
        pass
    with coterie.connect("memory:own") as closed:
        closed.lock("door").acquire()
    lock = client.lock("door")
    assert lock.acquire()
    (thread := threading.Thread(target=lock.release)).start()
    thread.join()
    assert lock.acquire()


def test_only_the_task_that_holds_the_lock_is_warned() -> None:
    async def main():
        async with coterie.aio.connect("memory:") as client:
            async with client.lock("door"):
                with pytest.raises(RuntimeWarning, match=WARNING):
                    await client.lock("door").acquire()
                other = asyncio.create_task(client.lock("door").acquire())
                await asyncio.sleep(0)
            assert await other

    asyncio.run(main())
