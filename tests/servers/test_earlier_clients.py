"""Clients of a release and of this build share the locks and keys in Redis and in ZooKeeper.

`COTERIE_PYTHON_BEFORE` names a Python with the release.
"""

import os
import sysconfig

import pytest

import coterie
from support.interpreters import Interpreter
from support.waiting import eventually

pytestmark = pytest.mark.skipif(
    "COTERIE_PYTHON_BEFORE" not in os.environ, reason="`make test-mixed` installs the release"
)


@pytest.fixture(params=["redis", "zookeeper"])
def server(request, servers):
    server = servers(request.param)
    server.clear()
    return server


@pytest.fixture
def release(server, tmp_path):
    # The release takes redis-py and kazoo from this environment.
    prelude = f"import coterie, sys; sys.path.append({sysconfig.get_path('purelib')!r})"
    release = Interpreter(os.environ["COTERIE_PYTHON_BEFORE"], tmp_path, prelude)
    release.assign(client=f"coterie.connect({server.url!r}, timeout=30)")
    yield release
    release("client.close()")
    release.kill()


@pytest.fixture
def client(server):
    with coterie.connect(server.url, timeout=30) as client:
        yield client


def test_they_exclude_each_other_and_their_tokens_grow(server, release, client):
    release.assign(lock="client.lock('job')")
    tokens = []
    for _ in range(2):
        with client.lock("job") as lock:
            tokens.append(lock.token)
            assert not release("bool(lock.acquire(blocking=False))")
        assert release("bool(lock.acquire(timeout=30))")
        tokens.append(release("lock.token"))
        assert not client.lock("job").acquire(blocking=False)
        release("lock.release()")
        eventually(lambda: not server.left())
    # Now the release makes the lock's queue.
    assert release("bool(lock.acquire(timeout=30))")
    tokens.append(release("lock.token"))
    assert not client.lock("job").acquire(blocking=False)
    assert tokens == sorted(set(tokens))


def test_they_read_and_watch_the_keys_of_each_other(release, client):
    first = release("client.kv.put('color', 'red')")
    assert client.kv["color"] == b"red"
    with client.watch("color", start_revision=first) as watch:
        assert client.kv.compare_and_swap("color", "red", "green")
        assert release("client.kv.compare_and_swap('color', 'green', 'blue')")
        assert [next(watch).value for _ in range(3)] == [b"red", b"green", b"blue"]
    release.assign(watch=f"client.watch('color', start_revision={first})")
    assert release("[next(watch).value for _ in range(3)]") == [b"red", b"green", b"blue"]
