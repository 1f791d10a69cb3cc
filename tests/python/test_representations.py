"""Objects print themselves truthfully."""

import dataclasses
import inspect
import json
import pydoc
import re
import threading
import urllib.request
from importlib import import_module  # noqa: F401 - `REPRS` uses it

import pytest

import coterie
from coterie import sim
from support.programs import output_of
from support.waiting import TIMEOUT


def test_no_public_class_or_value_has_the_default_repr(public_module):
    things = [getattr(public_module, name) for name in public_module.__all__]
    kinds = {thing if inspect.isclass(thing) else type(thing) for thing in things}
    plain = {kind for kind in kinds if kind.__repr__ is object.__repr__}
    # Interfaces, and the bases of dataclasses, have no instances of their own.
    bases = {base for kind in kinds if dataclasses.is_dataclass(kind) for base in kind.__mro__}
    assert not {kind for kind in plain - bases if not getattr(kind, "_is_protocol", False)}


class Counter(sim.Process):
    def __init__(self):
        self.count = 3
        self.itself = self
        self._hidden = 1


#: Expressions, each with a part of its repr.
REPRS = {
    "Counter()": "Counter(count=3, itself=...)",
    "sim.Outbox()": "<Outbox: []>",
    "sim.Random(1)": "seeded",
    "coterie.Fence()": "latest=0",
    "coterie.Fence(client.kv, 'printer')": "key='printer'",
    "client.queue('orders')": "WorkQueue('orders')",
    "client.barrier('start', 3)": "'start', parties=3",
    "client.kv.transaction().put('key', 'secret')": "then put 'key'; otherwise nothing",
    "coterie.client.Steps().delete('key')": "delete 'key'",
    "coterie.check.Recorder().operation(1, 'read')": "'read' by process 1: new",
    "coterie.ring.MemcacheHasher()": "Ketama",
    "coterie.array.gufunc(sum, signature='(i)->()')": "sum, signature='(i)->()'",
    "coterie.array.random.RandomState(1)": "RandomState",
    "coterie.array.ones(4, chunks=2).blocks": "blocks of shape (2,)",
    "coterie.array.ones(4, chunks=2).vindex": "vindex of",
    "import_module('coterie.balance.httpx').Transport(['http://a'], transport=object())": "attempts=3",
    "import_module('coterie.balance.httpx').AsyncTransport(['http://a'], transport=object())": "attempts=3",
    "import_module('coterie.balance.requests').Adapter(['http://a'])": "attempts=3",
    "coterie.joblib.CoterieBackend()": "no pool",
    "textbook.Ledger('abcd')": "nodes=4",
    "textbook.DistributedSystem('abc')": "primary=Node('a'), stopped=[]",
    "textbook.Coordinator()": "last_message=None",
    "textbook.Participant(agrees=False)": "agrees=False",
    "textbook.Proposer('blue')": "'blue'",
    "textbook.Acceptor()": "value=None",
    "textbook.PaxosProposer(['blue'])": "['blue']",
    "textbook.PaxosAcceptor('abc')": "nodes=3",
    "textbook.RaftLeader('abc')": "role='Follower'",
    "textbook.RaftFollower('abc')": "['b', 'c']",
}


@pytest.mark.slow
@pytest.mark.parametrize("expression", REPRS)
def test_an_object_shows_its_state(expression):
    with coterie.connect("memory:representations") as client:
        assert REPRS[expression] in repr(
            eval(expression, globals(), {"client": client, "textbook": coterie.textbook})
        )


def test_pools_and_servers_show_whether_they_have_finished():
    go = threading.Event()
    with coterie.Pool(1, backend="thread") as pool:
        result = pool.apply_async(go.wait, (TIMEOUT,))
        assert "pending" in repr(result)
        go.set()
        failure = pool.apply_async(int, ("x",))
        failure.wait(TIMEOUT)
        assert ("succeeded" in repr(result), "failed" in repr(failure)) == (True, True)
        assert "results ready" in repr(pool.imap(abs, [1]))
    with coterie.Executor(2, backend="thread") as executor:
        assert "max_workers=2 backend='thread': running" in repr(executor)
    assert "shut down" in repr(executor)


def test_the_help_of_the_package_names_everything():
    text = pydoc.plain(pydoc.render_doc(coterie))
    names = [name for name in dir(coterie) if not name.startswith("_")]
    assert set(coterie.__all__) < set(names)
    assert not [name for name in names if not re.search(rf"`(coterie\.)?{name}`", text)]
    assert "imap_unordered" in pydoc.plain(pydoc.render_doc("coterie.Pool"))


@pytest.mark.slow
def test_a_cluster_in_a_notebook_links_to_its_dashboard_until_it_is_closed():
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with coterie.Cluster(2, cluster="lesson") as cluster:
        [url] = re.findall('href="(.*?)"', cluster._repr_html_())
        assert url == cluster.dashboard()
        with direct.open(f"{url}state", timeout=TIMEOUT) as response:
            state = json.load(response)
        assert (state["cluster"], len(state["members"])) == ("lesson", 2)
    assert "href" not in cluster._repr_html_()
    with pytest.raises(OSError, match="refused"):
        direct.open(url, timeout=TIMEOUT)
    with pytest.raises(coterie.StoppedError, match="closed"):
        cluster.dashboard()


@pytest.mark.slow
def test_a_cluster_and_the_objects_of_its_client_show_their_state():
    with coterie.Cluster(2) as cluster, cluster.connect() as client:
        lock, election = client.lock("job"), client.election("boss")
        assert (lock.name, election.name) == ("job", "boss")
        assert ("not held" in repr(lock), "does not lead" in repr(election)) == (True, True)
        with lock, client.lease() as lease, client.watch("key", 1) as watch:
            lease.put("key", "value")
            assert f"token={lock.token}" in repr(lock)
            assert "not set" in repr(lock.lost)
            assert "1 keys" in repr(lease)
            assert f"from revision {watch.next_revision} on" in repr(watch)
        assert "no addresses" in repr(client.service("web"))
        assert all("of a cluster" in repr(part) for part in (client.kv, client.members, client.roles))
        assert "leader" in repr(cluster)
        cluster.kill(0)
        assert "0: stopped" in repr(cluster)
        assert "<td>stopped</td>" in cluster._repr_html_()


def test_a_member_says_its_address_until_it_is_closed(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, secret=b"s" * 32) as member:
        assert member.address in repr(member)
    assert repr(member) == "<Member 'a': closed>"


@pytest.mark.slow
@pytest.mark.parametrize("shell", ["fish", "zsh"])
def test_the_completion_for_a_shell_names_commands_and_options(shell):
    script = output_of("-m", "coterie", "completion", shell)
    assert "restore" in script
    assert "data-dir" in script
