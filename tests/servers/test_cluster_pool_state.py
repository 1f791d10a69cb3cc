"""Pools on a cluster keep their state apart, and follow the cluster as it is."""

from __future__ import annotations

import gc
import multiprocessing
import os
import random
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import dask
import distributed
import joblib
import numpy as np
import pytest
from cluster_servers import DaskServer, meet

import coterie
import coterie.joblib
from coterie._distributed import pool_chunks, tasks
from coterie._distributed.engines import open_engine
from coterie._distributed.graph import Task
from support.programs import output_of, read_program
from support.waiting import eventually, is_running

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(120)]

_LOCAL = {"host": "127.0.0.1", "protocol": "tcp", "dashboard_address": None, "processes": False}
_LOCAL["scheduler_kwargs"] = {"dashboard_address": "127.0.0.1:0"}  # otherwise it takes port 8787
factor = 1


def set_factor(value: int) -> None:
    global factor  # noqa: PLW0603
    factor = value


def read_factor(_: object) -> int:
    time.sleep(0.005)  # lets other threads run
    return factor


@pytest.fixture
def threaded() -> Iterator[Any]:
    """A Dask cluster whose one worker has four threads of this process."""
    with distributed.LocalCluster(
        n_workers=1, threads_per_worker=4, resources={"GPU": 1}, **_LOCAL
    ) as cluster:
        yield cluster


SCRIPT = read_program(__file__, "use_three_pools.py")


def test_a_script_has_its_own_modules_and_each_pool_its_own_globals(
    cluster_address: str, tmp_path: Path
) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "helper").mkdir()
    (tmp_path / "helper/__init__.py").write_text("from .boxes import Box, total")
    for function, expected in (("sum", "[15]"), ("max", "[5]")):  # the user edits the module
        (tmp_path / "helper/boxes.py").write_text(
            "class Box:\n    def __init__(self, value): self.value = value\n"
            f"def total(boxes): return {function}(box.value for box in boxes)"
        )
        assert output_of("-B", tmp_path / "script.py", cluster_address).splitlines()[-1] == expected


def test_pools_do_not_share_the_globals_of_an_imported_module(threaded: Any) -> None:
    with (
        coterie.Pool(2, set_factor, (2,), engine=threaded) as twos,
        coterie.Pool(2, set_factor, (3,), engine=threaded) as threes,
        coterie.Pool(2, engine=threaded) as plain,
    ):
        maps = [pool.map_async(read_factor, range(8), 1) for pool in (twos, threes, plain)]
        assert [set(each.get(60)) for each in maps] == [{2}, {3}, {1}]
        states = [weakref.ref(state) for state in pool_chunks._states.values() if state.is_ready]
    eventually(lambda: [state() for state in states] == [None, None])


def test_a_seed_gives_the_same_on_threads(threaded: Any) -> None:
    def draw(_: int) -> tuple[float, float]:
        time.sleep(0.005)
        return random.random(), np.random.random()  # noqa: NPY002

    with coterie.Pool(engine=threaded, seed=7) as there, coterie.Pool(2, seed=7) as here:
        assert there.map(draw, range(16)) == here.map(draw, range(16))


@pytest.mark.parametrize("make", [random.Random, np.random.RandomState, np.random.default_rng])
@pytest.mark.parametrize("seed", [None, 7])
def test_only_one_chunk_may_draw_from_a_generator_in_the_closure(threaded: Any, make: Any, seed: Any) -> None:
    rng = make(1)
    twin = make(1)
    expected = [twin.random() for _ in range(4)]
    with coterie.Pool(engine=threaded, seed=seed) as pool:
        with pytest.raises(coterie.ConfigError, match="same random numbers"):
            pool.map(lambda _: rng.random(), range(4), chunksize=2)
        with pytest.raises(coterie.ConfigError, match="same random numbers"):
            list(pool.imap(lambda _: rng.random(), range(2)))
        assert pool.map(lambda _: rng.random(), range(4), chunksize=4) == expected
        assert pool.map(lambda item: item == 2 and rng.random(), range(3), 1) == [False, False, expected[0]]


def test_a_failing_initializer_fails_the_pool(cluster_address: str) -> None:
    with coterie.Pool(1, int, ("x",), engine=cluster_address) as pool, pytest.raises(ValueError, match="'x'"):
        pool.map(abs, range(3))
    with (
        coterie.Executor(1, None, int, ("x",), engine=cluster_address) as executor,
        pytest.raises(BrokenProcessPool),
    ):
        executor.submit(abs, 1).result(60)


def test_a_closed_pool_finishes_its_work(cluster_address: str) -> None:
    pool, items, values = coterie.Pool(1, engine=cluster_address), [1], list[int]()
    lazy = pool.imap(abs, iter(range(-20, 0)), 3)
    pool.apply_async(len, (items,), callback=values.append)
    items.append(2)  # too late to be seen
    pool.close()
    pool.join()
    assert (list(lazy), values, pool.stats().done) == (list(range(20, 0, -1)), [1], 21)


def test_calls_need_no_threads_and_leave_nothing_behind(threaded: Any) -> None:
    table = np.zeros(100_000)
    with coterie.Pool(200, engine=threaded, name="lookup") as pool:
        assert pool.map(lambda at: table[at], range(20), 1) == [0] * 20
        assert len([thread for thread in threading.enumerate() if thread.name.startswith("lookup")]) == 2
        assert "lookup" in threaded.scheduler.task_prefixes
        result = weakref.ref(pool.apply(np.ones, (10,)))
        eventually(lambda: not threaded.scheduler.tasks and result() is None)


def test_tasks_wait_for_their_resources(threaded: Any) -> None:
    def held(_: int) -> float:
        return float(distributed.get_worker().state.available_resources["GPU"])

    with coterie.Pool(engine=threaded, resources={"GPU": 1}) as pool:
        assert pool.map(held, range(4)) == [0] * 4
    with pytest.raises(coterie.ConfigError, match="need engine="):
        coterie.Pool(resources={"GPU": 1})
    with pytest.raises(coterie.ConfigError, match="resources must be"):
        coterie.Pool(engine=threaded, resources={"GPU": "one"})  # type: ignore[dict-item]


@pytest.mark.alone
def test_tasks_get_their_resources_on_ray(ray_address: str) -> None:
    def assigned() -> Any:
        return sys.modules["ray"].get_runtime_context().get_assigned_resources()

    with coterie.Pool(engine=ray_address, resources={"CPU": 2}) as pool:
        assert pool.apply(assigned) == {"CPU": 2}


def test_a_cluster_grows_from_nothing_for_a_pool_and_shrinks(tmp_path: Path) -> None:
    with distributed.LocalCluster(n_workers=0, threads_per_worker=1, **_LOCAL) as cluster:
        adaptive = cluster.adapt(minimum=0, maximum=2, interval="100ms")
        # `scale` closes a worker without waiting for its task, which must then run again.
        with coterie.Pool(engine=cluster, retries=1) as pool:
            assert len(pool.map(meet, [tmp_path] * 2)) == 2
            adaptive.stop()
            cluster.scale(2)
            results = pool.imap(read_factor, range(40))
            next(results)
            cluster.scale(1)
            assert list(results) == [1] * 39


def test_a_cluster_is_the_same_however_it_is_named(threaded: Any) -> None:
    engine, address = open_engine(threaded), threaded.scheduler_address
    with distributed.Client(threaded) as client, coterie.Pool(engine=client) as pool:
        for name in (address, address.replace("tcp", "dask"), client, "dask", pool):
            assert open_engine(name) is engine
    with dask.config.set(scheduler_address=address):  # which is what DASK_SCHEDULER_ADDRESS sets
        assert open_engine("dask") is engine
    kept = weakref.ref(engine)
    del engine
    gc.collect()
    assert open_engine(address) is kept()


def test_a_cluster_that_was_started_here_ends_when_nothing_refers_to_it() -> None:
    engine = open_engine("dask", 1)
    assert open_engine("dask") is engine
    (handle,) = engine.start([Task("pid", os.getpid)])
    del engine
    (pid,) = handle.engine.run([handle])
    del handle
    eventually(lambda: not is_running(pid))


@pytest.mark.alone
def test_ray_address_names_the_cluster(ray_address: str) -> None:
    program = "import coterie, os\nwith coterie.Pool(engine='ray') as pool: print(pool.apply(os.getcwd))"
    there = output_of("-c", program, env={"RAY_ADDRESS": ray_address})
    assert [Path(there.splitlines()[-1])] == open_engine(ray_address).run([Task("where", Path.cwd)])


def test_tls_uses_the_settings_of_dask(tmp_path: Path) -> None:
    security = distributed.Security.temporary()
    (tmp_path / "all.pem").write_text(security.tls_client_key + security.tls_client_cert)
    files = {f"distributed.comm.tls.{name}": str(tmp_path / "all.pem") for name in ("ca-file", "client.cert")}
    with distributed.LocalCluster(n_workers=1, security=security, **_LOCAL | {"protocol": "tls"}) as cluster:
        threads = set(threading.enumerate())
        with pytest.raises(coterie.ConfigError, match="settings do not fit"):
            coterie.Pool(engine=cluster.scheduler_address)
        assert "IO loop" not in [thread.name for thread in set(threading.enumerate()) - threads]
        with (
            dask.config.set(files),
            coterie.Pool(engine=cluster.scheduler_address) as pool,
        ):
            assert pool.apply(abs, (-1,)) == 1


def absolute(address: str) -> list[int]:
    return open_engine(address).run([Task("absolute", abs, -1)])


def test_a_forked_process_has_its_own_connection(dask_address: str) -> None:
    assert absolute(dask_address) == [1]
    with coterie.Pool(1, context=multiprocessing.get_context("fork")) as pool:
        assert pool.apply(absolute, (dask_address,)) == [1]
    assert absolute(dask_address) == [1]


def test_a_scheduler_may_restart_and_a_late_worker_may_lack_coterie() -> None:
    with DaskServer(0) as server, coterie.Pool(engine=server.address) as pool:
        engine, waiting = open_engine(pool), pool.apply_async(abs, (1,))
        eventually(lambda: any(chunk.future for chunk in list(pool._runtime.backend.cluster.running)))  # type: ignore[union-attr]
        server.stop()
        with pytest.raises(coterie.UnavailableError):
            waiting.get(60)
        server.start(0)
        assert open_engine(server.address) is not engine
        waiting = pool.apply_async(abs, (1,))
        worker = server.add_worker("--no-nanny", before="import sys; sys.modules['coterie'] = None")
        named = r"worker tcp://127\.0\.0\.1:\d+ has no coterie"
        with pytest.raises(coterie.ConfigError, match=named):
            waiting.get(60)
        with pytest.raises(coterie.ConfigError, match=named):
            absolute(server.address)
        with pytest.raises(coterie.ConfigError, match=named):
            coterie.Pool(engine=server.address)
        assert worker.poll() is None


def test_a_worker_with_another_version_is_named(
    cluster_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = sys.modules[type(open_engine(cluster_address)).__module__]
    monkeypatch.setattr(module, "VERSIONS", "Python 2.7 and coterie 0")
    with pytest.raises(
        coterie.ConfigError, match=rf"worker \d+ on .* has {tasks.VERSIONS}\. Install Python 2\.7"
    ):
        absolute(cluster_address)


def test_numeric_libraries_have_one_thread_in_tasks(cluster_address: str) -> None:
    def threads() -> set[int]:
        import threadpoolctl  # noqa: PLC0415

        np.ones((2, 2)) @ np.ones(2)
        return {library["num_threads"] for library in threadpoolctl.threadpool_info()}

    assert open_engine(cluster_address).run([Task("threads", threads)]) == [{1}]


@pytest.mark.parametrize("n_jobs", [None, 1, 2])
def test_joblib_runs_on_the_cluster(cluster_address: str, n_jobs: int | None) -> None:
    coterie.joblib.register()
    calls = [joblib.delayed(Path.cwd)() for _ in range(4)]
    with joblib.parallel_config(backend="coterie", engine=cluster_address):
        assert Path.cwd() not in joblib.Parallel(n_jobs)(calls)
        with joblib.Parallel(n_jobs) as parallel:
            with pytest.raises(ZeroDivisionError):
                parallel([joblib.delayed(divmod)(1, 0)])
            assert Path.cwd() not in parallel(calls)
    assert Path.cwd() not in joblib.Parallel(n_jobs, "coterie", engine=cluster_address)(calls)
