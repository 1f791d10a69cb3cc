"""The private interfaces of `distributed` that Coterie uses, and its plugin. A failure names what has changed."""

from __future__ import annotations

import contextlib
import inspect
import pkgutil
import re

import distributed
import pytest

from coterie import bag, use_engine
from coterie._base.borrowed import distributed as borrowed
from coterie._distributed.dask_plugin import Handlers
from support.waiting import eventually

pytestmark = pytest.mark.ci


def new_cluster():
    return distributed.LocalCluster(
        n_workers=1,
        threads_per_worker=1,
        processes=False,
        host="127.0.0.1",
        protocol="tcp",
        dashboard_address=None,
        scheduler_kwargs={"dashboard_address": "127.0.0.1:0"},
    )


@pytest.fixture(scope="module")
def client():
    with new_cluster() as cluster, distributed.Client(cluster, set_as_default=False) as client:
        yield client


@pytest.mark.parametrize(
    "text", [*borrowed.SCHEDULER_LOST, *borrowed.INPUT_LOST, borrowed.RESULT_LOST, borrowed.LARGE_GRAPH]
)
def test_the_client_or_the_scheduler_uses_the_text(text):
    assert any(
        f'"{text}' in inspect.getsource(module) for module in (distributed.client, distributed.scheduler)
    )


def test_a_p2p_shuffle_has_a_class_for_its_barrier():
    assert inspect.isclass(pkgutil.resolve_name(borrowed.SHUFFLE_BARRIER))


def test_subprocess_worker_takes_the_arguments_of_a_worker():
    assert "worker_kwargs" in inspect.signature(borrowed.subprocess_worker_class()).parameters


def test_clients_are_listed_and_have_a_connection(client):
    assert client in borrowed.all_clients()
    assert borrowed.connection_of(client) is not None


def test_a_client_holds_its_refcount_lock_while_it_pickles_a_graph(client):
    answers = []

    class Asking:
        def __reduce__(self):
            answers.append(borrowed.is_submitting(client))
            return int, ()

    assert client.get({"key": (abs, Asking())}, "key") == 0
    assert True in answers
    assert not borrowed.is_submitting(client)


def test_a_future_has_a_coroutine_for_its_result(client):
    future = client.submit(abs, -1)
    assert client.sync(borrowed.result_of, future) == 1


def test_a_task_finds_its_state_through_its_thread(client):
    assert client.submit(lambda: borrowed.running_task().state).result() == "executing"


def test_a_cluster_keeps_its_adaptive_and_a_client_calls_reconnect():
    with new_cluster() as cluster:
        assert not borrowed.is_adaptive(cluster)
        cluster.adapt(minimum=1, maximum=1)
        assert borrowed.is_adaptive(cluster)
        client = borrowed.closing_client_class()(cluster.scheduler_address, set_as_default=False)
    with contextlib.closing(client):
        eventually(lambda: client.status == "closed")


@pytest.mark.parametrize(
    "name",
    [
        "adaptive_target",
        "allowed_failures",
        "handlers",
        "periodic_callbacks",
        "remove_plugin",
        "report",
        "task_groups",
        "tasks",
        "total_nthreads",
        "transition_counter",
    ],
)
def test_the_scheduler_has_the_attribute(client, name):
    assert hasattr(client.cluster.scheduler, name)


@pytest.mark.parametrize("name", ["dependents", "exception", "state", "suspicious", "traceback", "who_wants"])
def test_a_task_of_the_scheduler_has_the_attribute(name):
    assert hasattr(distributed.scheduler.TaskState, name)


def test_a_client_takes_the_message_task_erred(client):
    handler = client._stream_handlers["task-erred"]
    assert {"key", "exception", "traceback"} <= inspect.signature(handler).parameters.keys()


def test_the_documented_command_removes_the_plugin():
    name = re.search(r'client\.unregister_scheduler_plugin\("(.+)"\)', use_engine.__doc__)[1]
    assert name == Handlers.name
    total = bag.from_sequence(range(4), npartitions=2).sum()
    with new_cluster() as cluster, distributed.Client(cluster, set_as_default=False) as operator:
        scheduler = cluster.scheduler
        target = scheduler.handlers["adaptive_target"]
        with distributed.Client(cluster, set_as_default=False) as program:
            assert total.compute(engine=program) == 6
            timer = scheduler.periodic_callbacks[name]
            assert scheduler.handlers["adaptive_target"] != target

            operator.unregister_scheduler_plugin(name)

            assert name not in scheduler.plugins
            assert not timer.is_running()
            assert scheduler.adaptive_target == scheduler.handlers["adaptive_target"] == target
            # A program that is still connected keeps working. Its progress needs one of the plugin's handlers.
            assert total.compute(engine=program, progress=lambda *_: None) == 6
        assert total.compute(engine=operator) == 6
        assert name in scheduler.plugins
