"""Clients, and their queues, objects and counters, after a fork and in pickles."""

from __future__ import annotations

import copy
import pickle
import textwrap
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from programs import run_python
from waiting import TIMEOUT

import coterie
import coterie.aio
from coterie.client import Client

PRELUDE = """
import asyncio, gc, multiprocessing, os, pickle, sys, traceback
import coterie, coterie.aio

settings = {"url": sys.argv[1], "secret": bytes.fromhex(sys.argv[2]), "timeout": 60}
name = sys.argv[3]

def in_child(function):
    if not (child := os.fork()):
        try:
            function()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0

def fails(function, kind=coterie.StoppedError):
    try:
        function()
    except kind:
        return True
    return False
"""


def run(cluster: coterie.Cluster, directory: Path, program: str, *arguments: str) -> str:
    (script := directory / "program.py").write_text(PRELUDE + textwrap.dedent(program))
    arguments = cluster.url, cluster.secret.hex(), uuid.uuid4().hex, *arguments
    done = run_python("-Wignore::DeprecationWarning", script, *arguments, timeout=3 * TIMEOUT)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.fixture
def client(cluster: coterie.Cluster) -> Iterator[Client]:
    with cluster.connect(timeout=TIMEOUT) as client:
        yield client


@pytest.mark.slow
def test_objects_opened_before_a_fork_work_in_children_and_grandchildren(
    cluster: coterie.Cluster, tmp_path: Path
) -> None:
    program = """
        client = coterie.connect(**settings)
        kv, lock, jobs = client.kv, client.lock(name), client.queue(name)
        prices, visits = client.object(name, dict), client.counter(name)

        def use(number):
            assert (prices.get("tea", 0), visits.value) == (number, number)
            with lock:
                kv[name] = str(visits.add())
            prices["tea"] = number + 1
            assert prices["tea"] == number + 1
            jobs.put(str(number))
            with jobs.get(timeout=60) as job:
                assert int(job.value) == number

        def child():
            assert prices["tea"] == 1
            use(1)
            in_child(lambda: use(2))
            client.close()
            in_child(lambda: fails(lambda: kv.get(name)) or os._exit(1))

        use(0)
        in_child(child)
        print(kv[name], visits.add(), prices.pop("tea"), jobs.qsize())
    """
    assert run(cluster, tmp_path, program) == "b'3' 4 3 0\n"


@pytest.mark.slow
def test_the_locks_and_items_of_a_parent_stay_with_it(cluster: coterie.Cluster, tmp_path: Path) -> None:
    program = """
        client = coterie.connect(**settings)
        lock, rlock, election = client.lock(name), client.rlock(name + "r"), client.election(name)
        lease, service, jobs = client.lease(), client.service(name), client.queue(name)
        lock.acquire(), rlock.acquire(), election.campaign(), lease.put(name, "mine"), service.register("a:1")
        jobs.put("first"), jobs.put("second"), jobs.put("third")
        items = [jobs.get(timeout=60), jobs.get(timeout=60)]
        closed = client.object(name, dict)
        closed.close()

        def child():
            assert lock.lost.is_set() and not lock.locked()
            assert not lock.acquire(blocking=False) and not rlock.acquire(blocking=False)
            for use in (lock.release, election.resign, lease.release, items[0].done, lambda: service.unregister("a:1"), closed.clear):
                assert fails(use), use
            assert fails(lambda: lease.put(name, "theirs"))
            service.close()
            items[0].__exit__(SystemExit, SystemExit(), None)
            items.clear()
            with jobs.get(timeout=60) as job:
                assert job.value == b"third"
            client.close()

        in_child(child)
        print(client.kv[name], list(client.service(name)), jobs.qsize())
        for end in (lock.release, rlock.release, election.resign, items[0].done, items[1].done, client.close):
            end()
    """
    assert run(cluster, tmp_path, program) == "b'mine' ['a:1'] 2\n"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.parametrize("module", ["coterie", "multiprocessing"])
def test_tasks_of_a_pool_get_clients_queues_objects_and_counters(
    cluster: coterie.Cluster, tmp_path: Path, module: str, method: str
) -> None:
    program = """
        class Shelf:
            def __init__(self):
                self.books = []
            def add(self, book):
                self.books.append(book)

        def task(number, client, kv, jobs, shelf, prices, visits):
            with client.lock(prices["name"]), jobs.get(timeout=60) as job:
                kv[f"{prices['name']}/{number}"] = job.value
            shelf.add(number)
            visits.add()
            return prices["tea"]

        if __name__ == "__main__":
            context = multiprocessing.get_context(sys.argv[5])
            with coterie.connect(**settings) as client:
                jobs, shelf, prices = client.queue(name), client.object(name + "s", Shelf), client.object(name, dict)
                shared = client, client.kv, jobs, shelf, prices, client.counter(name)
                with coterie.Pool(2, context=context) if sys.argv[4] == "coterie" else context.Pool(2) as pool:
                    for price in range(3):
                        prices.update(name=name, tea=price)
                        for number in range(4):
                            jobs.put("job")
                        assert pool.starmap(task, [(4 * price + each, *shared) for each in range(4)]) == [price] * 4
                print(client.kv.count(name + "/"), jobs.qsize(), len(client.object(name + "s", Shelf).books), client.counter(name))
    """
    assert run(cluster, tmp_path, program, module, method) == "12 0 12 12\n"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_worker_opens_one_connection_for_a_thousand_tasks(tmp_path: Path, method: str) -> None:
    program = """
        def task(client):
            return client.kv.get("color")

        if __name__ == "__main__":
            with coterie.connect(**settings) as client:
                client.kv["color"] = "red"
                with multiprocessing.get_context(sys.argv[4]).Pool(1) as pool:
                    print(pool.map(task, [client] * 1000, chunksize=1).count(b"red"))
    """
    with coterie.Cluster(1) as cluster:
        before = cluster.member(0)._member.status()["network"]
        assert run(cluster, tmp_path, program, method) == "1000\n"
        after = cluster.member(0)._member.status()["network"]
    assert after["accepted"] - before["accepted"] == 2, "one of the program, and one of its worker"


@pytest.mark.slow
def test_a_client_for_event_loops_goes_to_other_processes(cluster: coterie.Cluster, tmp_path: Path) -> None:
    program = """
        async def use(client, jobs, prices, visits):
            assert fails(lambda: prices["tea"])
            async with prices:
                await jobs.put(str(prices["tea"]))
            await client.kv.put(name, str(await visits.add()))

        def task(*shared):
            asyncio.run(use(*shared))

        async def open_all():
            client = coterie.aio.connect(**settings)
            prices = await client.object(name, dict)
            await prices.update(tea=3)
            return client, client.queue(name), prices, await client.counter(name)

        if __name__ == "__main__":
            shared = asyncio.run(open_all())
            in_child(lambda: task(*shared))
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                pool.apply(task, shared), pool.apply(task, shared)
            with coterie.connect(**settings) as client:
                print(client.kv[name], client.queue(name).qsize())
    """
    assert run(cluster, tmp_path, program) == "b'3' 3\n"


@pytest.mark.slow
def test_each_task_of_a_chunk_may_run_an_event_loop(cluster: coterie.Cluster, tmp_path: Path) -> None:
    program = """
        async def use(client, kv, jobs, prices, visits):
            assert fails(lambda: prices["tea"]), "the copy of an earlier loop would be stale"
            assert await client.lock(name).acquire(timeout=60), "the end of an earlier loop has released it"
            async with prices:
                await prices.update(tea=prices["tea"] + 1)
            await jobs.put("job")
            async with await jobs.get(timeout=60):
                await kv.put(name, str(count := await visits.add()))
            return count

        def task(*shared):
            return asyncio.run(use(*shared))

        async def main():
            async with coterie.aio.connect(**settings) as client:
                prices = await client.object(name, dict)
                await prices.update(tea=0)
                shared = client, client.kv, client.queue(name), prices, await client.counter(name)
                with multiprocessing.get_context("spawn").Pool(1) as pool:
                    print(await asyncio.to_thread(pool.starmap, task, [shared] * 6, 3))
                print(await client.kv.get(name), await prices.pop("tea"))

        if __name__ == "__main__":
            asyncio.run(main())
    """
    assert run(cluster, tmp_path, program) == "[1, 2, 3, 4, 5, 6]\nb'6' 6\n"


def test_copies_of_a_client_that_lists_all_members_outlast_the_first_one() -> None:
    with coterie.Cluster(3) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        client.kv["a"] = "1"
        cluster.kill(0)
        for other in [pickle.loads(pickle.dumps(client)), copy.deepcopy(client)]:
            with other:
                assert other.kv["a"] == b"1"


def test_closing_a_copy_leaves_the_original_open(client: Client) -> None:
    name = uuid.uuid4().hex
    jobs = client.queue(name)
    pickle.loads(pickle.dumps(jobs)).close()
    for other in [pickle.loads(pickle.dumps(client)), copy.deepcopy(client), copy.deepcopy(client)]:
        with other:
            other.counter(name).add()
    jobs.put("job")
    assert client.counter(name) == 3


def test_a_shared_object_is_stored_as_a_copy_and_a_counter_is_refused(client: Client) -> None:
    name = uuid.uuid4().hex
    menus, days, visits = client.object(name, dict), client.object(name + "d", list), client.counter(name)
    days.append(0)
    menus["days"] = days
    for store in (partial(menus.__setitem__, "n"), lambda each: menus.update(n=each), days.append):
        with pytest.raises(coterie.ConfigError, match="a counter cannot be stored"):
            store(visits)
    assert visits in days
    days.remove(visits)
    assert (menus.copy(), days.copy()) == ({"days": [0]}, [])


def test_all_pickles_are_one_client_until_that_is_closed(client: Client, cluster: coterie.Cluster) -> None:
    pickled = pickle.dumps(client)
    assert cluster.secret in pickled
    with pickle.loads(pickled) as first:
        assert pickle.loads(pickled) is first
    with pickle.loads(pickled) as again:
        assert again.kv.get("none") is None


def test_a_secret_file_is_found_from_another_directory_and_its_loss_fails_only_the_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "secret").write_text("a secret of some length")
    monkeypatch.chdir(tmp_path)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret="secret") as member:
        with coterie.connect(member.url, secret="secret", timeout=TIMEOUT) as client:
            pickled = pickle.dumps(client.counter("visits"))
        monkeypatch.chdir(tmp_path / "a")
        visits = pickle.loads(pickled)
        assert visits.add() == 1
        visits._source.client.close()
        (tmp_path / "secret").unlink()
        visits = pickle.loads(pickled)
        with pytest.raises(coterie.ConfigError, match="secret"):
            visits.add()


def test_objects_that_belong_to_a_process_cannot_be_pickled(client: Client, cluster: coterie.Cluster) -> None:
    name, member = uuid.uuid4().hex, cluster.member(0)
    (jobs := client.queue(name)).put("job")
    with coterie.connect("memory:") as memory, client.lease() as lease, jobs.get(timeout=TIMEOUT) as job:
        local = (memory.queue(name), memory.counter(name), member, member.kv, member.queue(name))
        for each in (*local, client.lock(name), client.rlock(name), lease, job, client.mirror(name)):
            with pytest.raises(TypeError, match="in another process, connect again"):
                pickle.dumps(each)


@pytest.mark.slow
def test_no_pickle_of_a_client_is_stored_in_the_cluster(client: Client, cluster: coterie.Cluster) -> None:
    name = uuid.uuid4().hex
    prices = client.object(name, dict)
    for each in (client, client.kv, client.queue(name), [client.counter(name)]):
        with pytest.raises(coterie.ConfigError, match="cannot be stored in the cluster"):
            prices["tea"] = each
        for function, arguments in ((lambda each=each: each, ()), (lambda _: 1, (each,))):
            with pytest.raises((TypeError, coterie.ConfigError), match=r"cannot be (stored|pickled)"):
                client.cached(name, ttl=60)(function)(*arguments)
    assert not any(cluster.secret in value for value in client.kv.values())


@pytest.mark.slow
def test_balancers_follow_their_service_in_a_forked_child(cluster: coterie.Cluster, tmp_path: Path) -> None:
    program = """
        import time, warnings
        from coterie.balance import Hashed, Healthy, Proxy, RoundRobin
        from coterie.ring import Maglev

        client = coterie.connect(**settings)
        service = client.service(name)
        service.register("127.0.0.1:1")
        layered, hashed, proxied = Healthy(RoundRobin(service)), Hashed(Maglev(service)), RoundRobin(service)
        local = coterie.connect("memory:").service(name)
        local.register("127.0.0.1:3")
        stranded = RoundRobin(local)

        def child():
            with client.service(name) as own, Proxy("127.0.0.1:0", proxied):
                own.delete()
                own.register("127.0.0.1:2")
                while {layered.pick(), layered.pick(), hashed.pick(1), *proxied.backends} != {"127.0.0.1:2"}:
                    time.sleep(0.01)
            with warnings.catch_warnings(record=True, action="always") as caught:
                assert stranded.pick() == stranded.pick() == "127.0.0.1:3"
            print(*(warning.message for warning in caught), flush=True)

        in_child(lambda: in_child(child))
    """
    assert run(cluster, tmp_path, program).count("no longer follows the service") == 1


@pytest.mark.slow
def test_a_child_that_is_forked_after_a_restore_follows_the_new_cluster(cluster, tmp_path: Path) -> None:
    program = """
        import logging, tempfile, time
        from coterie._base.ports import free_ports
        from coterie.balance import RoundRobin

        logging.disable()
        listen, secret = f"127.0.0.1:{free_ports(1)[0]}", settings["secret"]
        with tempfile.TemporaryDirectory() as directory:
            with coterie.Member("a", listen=listen, data_dir=directory + "/lost", secret=secret) as member:
                client = coterie.connect(member.url, secret=secret, timeout=60)
                for number in range(100):
                    client.kv["key"] = str(number)
                member.service(name).register("old:1")
                balancer = RoundRobin(service := client.service(name))
            with coterie.Member("a", listen=listen, data_dir=directory + "/new", secret=secret) as member:
                member.service(name).register("new:1")
                while not fails(lambda: list(service)):
                    time.sleep(0.01)

                def child():
                    while balancer.pick() != "new:1":
                        time.sleep(0.01)
                    print("follows", flush=True)

                in_child(child)
    """
    assert run(cluster, tmp_path, program) == "follows\n"
