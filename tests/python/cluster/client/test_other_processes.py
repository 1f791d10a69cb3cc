"""Clients, and their queues, objects and counters, after a fork and in pickles."""

from __future__ import annotations

import copy
import pickle
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import coterie
import coterie.aio
from coterie.client import Client
from support.programs import run_python
from support.waiting import TIMEOUT

PROGRAMS = Path(__file__).with_name("programs")


def run(cluster: coterie.Cluster, program: str, *arguments: str) -> str:
    arguments = cluster.url, cluster.secret.hex(), uuid.uuid4().hex, *arguments
    done = run_python("-Wignore::DeprecationWarning", PROGRAMS / program, *arguments, timeout=3 * TIMEOUT)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.fixture
def client(cluster: coterie.Cluster) -> Iterator[Client]:
    with cluster.connect(timeout=TIMEOUT) as client:
        yield client


@pytest.mark.slow
def test_objects_opened_before_a_fork_work_in_children_and_grandchildren(cluster: coterie.Cluster) -> None:
    assert run(cluster, "use_objects_in_descendants.py") == "b'3' 4 3 0\n"


@pytest.mark.slow
def test_the_locks_and_items_of_a_parent_stay_with_it(cluster: coterie.Cluster) -> None:
    assert run(cluster, "keep_locks_in_parent.py") == "b'mine' ['a:1'] 2\n"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.parametrize("module", ["coterie", "multiprocessing"])
def test_tasks_of_a_pool_get_clients_queues_objects_and_counters(
    cluster: coterie.Cluster, module: str, method: str
) -> None:
    assert run(cluster, "send_objects_to_pool.py", module, method) == "12 0 12 12\n"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_worker_opens_one_connection_for_a_thousand_tasks(method: str) -> None:
    with coterie.Cluster(1) as cluster:
        before = cluster.member(0)._member.status()["network"]
        assert run(cluster, "send_client_to_many_tasks.py", method) == "1000\n"
        after = cluster.member(0)._member.status()["network"]
    assert after["accepted"] - before["accepted"] == 2, "one of the program, and one of its worker"


@pytest.mark.slow
def test_a_client_for_event_loops_goes_to_other_processes(cluster: coterie.Cluster) -> None:
    assert run(cluster, "send_asyncio_client.py") == "b'3' 3\n"


@pytest.mark.slow
def test_each_task_of_a_chunk_may_run_an_event_loop(cluster: coterie.Cluster) -> None:
    assert run(cluster, "run_loop_in_each_task.py") == "[1, 2, 3, 4, 5, 6]\nb'6' 6\n"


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
def test_balancers_follow_their_service_in_a_forked_child(cluster: coterie.Cluster) -> None:
    assert run(cluster, "balance_in_child.py") == "127.0.0.1:3\n"


@pytest.mark.slow
def test_a_child_that_is_forked_after_a_restore_follows_the_new_cluster(cluster) -> None:
    assert run(cluster, "fork_after_restore.py") == "follows\n"
