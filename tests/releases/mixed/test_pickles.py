"""The last release uses the handles and rings that this build pickles, and this build computes its lazy arrays.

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
from coterie.tasks import Tasks
from support.serialization import pickle_samples as samples
from support.waiting import TIMEOUT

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
    return handles["Job"].result(timeout=0), handles["client"].kv["written by"]


@both_picklers
def test_the_release_uses_handles(in_release, dumps):
    with coterie.Cluster(1) as cluster, cluster.connect() as client:
        handles = {name: each for name, each in samples.handles(client).items() if "cached" not in name}
        handles["Tasks"].drain()
        assert in_release(use_handles, dumps(handles)) == (5, in_release.version.encode())
        assert (handles["object"]["key"], handles["counter"].add(1)) == ("value", 3)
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


def look_up_keys(pickles):
    return {name: [pickle.loads(data).get(f"key {n}") for n in range(30)] for name, data in pickles.items()}


@both_picklers
def test_rings_place_keys_alike_in_the_release(in_release, dumps):
    objects = samples.recorded_objects()
    pickles = {name: dumps(each) for name, each in objects.items() if isinstance(each, coterie.ring.Ring)}
    assert len(pickles) > 4
    assert in_release(look_up_keys, pickles) == look_up_keys(pickles)


def list_public_names(_):
    return set(samples.public_names())


def load_each(pickles):
    return [name for name, data in pickles.items() if callable(pickle.loads(data))]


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
def test_we_compute_the_lazy_arrays_of_the_release(in_release):
    pickles = in_release(pickle_arrays, None)
    assert_close(compute_each(pickles), in_release(compute_each, pickles))


def test_the_release_finds_its_public_classes_and_functions(in_release):
    public = samples.public_names()
    pickles = {
        name: pickle.dumps(public[name]) for name in in_release(list_public_names, None) & public.keys()
    }
    assert len(pickles) > 500
    assert in_release(load_each, pickles) == list(pickles)


if __name__ == "__main__":
    result = globals()[sys.argv[1]](pickle.loads(Path("argument").read_bytes()))
    Path("result").write_bytes(pickle.dumps(result))
