"""Each release since 0.6.0 opens and uses what this build pickles.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release. That Python also runs this file.
"""

import asyncio
import operator
import os
import pickle
import subprocess
import sys
from pathlib import Path

import cloudpickle
import numpy as np
import pytest

import coterie
from coterie import check
from coterie.tasks import Tasks
from support.serialization import pickle_samples as samples
from support.waiting import TIMEOUT

# These have gained fields, arguments or a class since a release, which therefore refuses them.
REFUSED = {
    "0.6.0": {"Coordinator", "Diagram", "LazyFrame", "Player", "bag 3", "bag to_dataframe"},
    "0.7.0": set(),
    "0.8.0": set(),
}

both_picklers = pytest.mark.parametrize(
    "dumps", [pickle.dumps, cloudpickle.dumps], ids=["pickle", "cloudpickle"]
)


@pytest.fixture
def in_release(tmp_path, monkeypatch):
    """Return a function that calls a function of this file with the release, and returns the result."""
    monkeypatch.chdir(tmp_path)
    python = os.environ["COTERIE_PYTHON_BEFORE"]
    program = "import coterie, sys; print(coterie.__version__, *sys.version_info[:2])"
    version, *language = subprocess.check_output([python, "-Ic", program], text=True).split()
    if version not in REFUSED:
        pytest.skip("the paths in pickles are frozen since 0.6.0")
    # The release borrows NumPy and the other libraries. They come last, so that it imports its own Coterie.
    assert tuple(map(int, language)) == sys.version_info[:2], "install the release for the same Python"
    program = f"import coterie, runpy, sys; sys.path += {sys.path!r}; runpy.run_path({__file__!r}, run_name='__main__')"

    environment = os.environ | {"PYTHONPATH": ""}

    def call(function, argument):
        Path("argument").write_bytes(pickle.dumps(argument))
        subprocess.run(
            [python, "-c", program, function.__name__], env=environment, check=True, timeout=TIMEOUT
        )
        return pickle.loads(Path("result").read_bytes())

    call.version = version
    return call


def use_handles(data):
    handles = pickle.loads(data)
    handles["kv"]["written by"] = coterie.__version__
    handles["object"]["key"] = "value"
    handles["counter"].add(2)
    handles["queue"].put("item")
    jobs = [handles["Job"], handles["Task"].enqueue(4, 5), handles["Task with options"].enqueue(6, 7)]
    handles["Tasks"].drain()
    return [job.result(timeout=0) for job in jobs], handles["client"].kv["written by"]


@both_picklers
def test_the_release_uses_handles(in_release, dumps):
    with coterie.Cluster(1) as cluster, cluster.connect() as client:
        handles = {name: each for name, each in samples.handles(client).items() if "cached" not in name}
        assert in_release(use_handles, dumps(handles)) == ([5, 9, 13], in_release.version.encode())
        assert (handles["object"]["key"], handles["counter"].add(1)) == ("value", 3)
        assert handles["Job"].result(timeout=0) == 5
        with handles["queue"].get(timeout=30) as item:
            assert item.value == b"item"


def read_result(data):
    return pickle.loads(data).result(timeout=0)


def test_the_release_uses_a_job_whose_tasks_have_made_their_own_client(in_release, tmp_path, monkeypatch):
    with coterie.Cluster(1) as cluster:
        (tmp_path / "secret").write_bytes(cluster.secret)
        monkeypatch.setenv("COTERIE_URL", cluster.url)
        monkeypatch.setenv("COTERIE_SECRET_FILE", str(tmp_path / "secret"))
        tasks = Tasks("own client")
        with tasks.client:
            job = tasks.task(operator.add, name="add").enqueue(2, 3)
            tasks.drain()
            assert in_release(read_result, pickle.dumps(job)) == 5


def use_asynchronous_handles(data):
    async def main():
        client, kv, _shared, queue = pickle.loads(data)
        await kv.put("key", "value")
        await queue.put("item")
        return await client.kv.get("key"), await queue.qsize()

    return asyncio.run(main())


@both_picklers
def test_the_release_uses_asynchronous_handles(in_release, dumps):
    with coterie.Cluster(1) as cluster:
        data = samples.pickle_asynchronous_handles(cluster, dumps)
        assert in_release(use_asynchronous_handles, data) == (b"value", 1)


def use(thing):  # noqa: C901, PLR0911 - a case for each kind of object
    """Return what an object computes, as plain data. Of an object that computes nothing, return its text."""
    match type(thing).__module__, type(thing).__name__:
        case "coterie.bag", "Bag":
            return sorted(map(repr, thing.compute(scheduler="sync")))
        case "coterie.bag", "Item":
            return thing.compute(scheduler="sync")
        case "coterie.bag", "LazyFrame":
            return thing.compute(scheduler="sync").to_dict()
        case "coterie.array", "Array":
            return thing.compute().tolist()
        case "coterie.array.random", "Generator" | "RandomState":
            return thing.normal(size=3).compute().tolist()
        case "coterie.ml", _:
            method = getattr(thing, "transform", None) or thing.predict
            return [*method([[2.0, 2.0], [7.0, 8.0]]).round(6).flat]
        case "coterie.ring", name if name not in ("Laws", "MemcacheHasher"):
            return [thing.get(f"key {number}") for number in range(30)]
        case "coterie.balance", "Route":
            return repr(thing).replace(", backups=None", "")  # a field of 0.8.0
        case "coterie.check", "History":
            return check.linearizable(thing, "register").is_linearizable
        case "coterie.sim", "Trace":
            return [(row.at, row.node, row.text) for row in thing.filter(verb="become")]
        case _, name if isinstance(thing, BaseException):
            return name, str(thing)
        case _, name if " at 0x" in repr(thing) or name in ("Row", "Diagram", "Player"):
            return name
    return repr(thing)


def use_each(pickles):
    results = {}
    for name, data in pickles.items():
        try:
            results[name] = use(pickle.loads(data))
        except (AttributeError, TypeError) as error:
            results[name] = error
    return results


def list_public_names(_):
    return set(samples.public_names())


def load_each(pickles):
    return [name for name, data in pickles.items() if callable(pickle.loads(data))]


@both_picklers
def test_objects_give_the_same_results_in_the_release(in_release, dumps):
    objects = samples.recorded_objects() | samples.bags() | samples.errors()
    # The release lacks the first two classes, and the others never reach a user.
    lacking = (
        "coterie.sim.Value(",
        "coterie.AmbiguousClusterError(",
        "EntryTooLargeError",
        "_LockUnansweredError",
    )
    # These could not be pickled before 0.8.0.
    later = {"DistributedSystem", "Node", "Paxos", "PaxosAcceptor", "PaxosMessage"}
    names = [name for name in objects if not name.startswith(lacking) and name not in later]
    pickles = {name: dumps(objects[name]) for name in names}
    ours = use_each(pickles)
    theirs = in_release(use_each, pickles)
    assert not [name for name in ours if isinstance(ours[name], Exception)]
    different = {name: theirs[name] for name in ours if ours[name] != theirs[name]}
    assert different.keys() == REFUSED[in_release.version], different
    assert all(isinstance(result, Exception) for result in different.values())


def compute_each(pickles):
    return {name: np.ma.filled(pickle.loads(data).compute(), 0) for name, data in pickles.items()}


def pickle_arrays(_):
    return {name: pickle.dumps(x) for name, x in samples.arrays().items()}


def assert_close(results, expected):
    assert results.keys() == expected.keys()
    for name, result in results.items():
        np.testing.assert_allclose(
            result.astype(complex), expected[name].astype(complex), 1e-5, 1e-8, err_msg=name
        )


ignore_conversions = pytest.mark.filterwarnings("ignore:sort gave elements of dtype float64")


@ignore_conversions
def test_the_release_computes_our_lazy_arrays(in_release):
    # The release calls a function once for each output, so it lacks what shares the calls. Its engine also
    # refuses the inverse hyperbolic functions, which the last two use.
    lacking = ("apply_gufunc(np.modf", "acosh", "asinh", "atanh", "stats.skewtest", "stats.normaltest")
    # Since 0.9.0, windows are strided views, and ranks along an axis have a function of their own.
    lacking += tuple(
        f"{nan}{name}(x, " for nan in ("", "nan") for name in ("median", "percentile", "quantile")
    )
    lacking += ("stride_tricks.sliding_window_view(",)
    if in_release.version == "0.6.0":
        lacking += ("bincount(k, minlength",)  # it lacks the counts that share a pass with other reductions
    pickles = {name: data for name, data in pickle_arrays(None).items() if not name.startswith(lacking)}
    assert_close(in_release(compute_each, pickles), compute_each(pickles))


@ignore_conversions
def test_we_compute_the_lazy_arrays_of_the_release(in_release):
    pickles = in_release(pickle_arrays, None)
    assert_close(compute_each(pickles), in_release(compute_each, pickles))


def test_the_release_finds_its_public_classes_and_functions(in_release):
    public = samples.public_names()
    pickles = {name: pickle.dumps(public[name]) for name in in_release(list_public_names, None)}
    assert len(pickles) > 500
    assert in_release(load_each, pickles) == list(pickles)


if __name__ == "__main__":
    result = globals()[sys.argv[1]](pickle.loads(Path("argument").read_bytes()))
    Path("result").write_bytes(pickle.dumps(result))
