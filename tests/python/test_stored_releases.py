"""The data that each release since 0.3.0 has stored opens completely, and can still be used.

`scripts/record_release.py` has written the data with each release. It is never recorded again to make a test pass:
users have such files. The expected values follow from what that script does, or are what the release has answered.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import copy
import dataclasses
import functools
import json
import lzma
import math
import pickle
import queue
import re
import shutil
import tarfile
import warnings
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from importlib import import_module
from pathlib import Path
from urllib.parse import quote
from uuid import UUID

import numpy as np
import pytest

import coterie
import coterie.array as da
from coterie import check, sim, textbook
from coterie._cluster.recipes.objects.logs import CallLog
from coterie.client import Rights, reads
from coterie.tasks import Tasks
from support.programs import output_of
from support.waiting import TIMEOUT, eventually

CENTURY = 100 * 365 * 86_400


@dataclasses.dataclass
class Release:
    """A release, and the numbers that differ from one recording to the next."""

    version: str
    #: Of the cluster: the revisions in which "plain/changed" was created and last set, and in which "plain/late" was
    #: set; then the token that the fence has seen last.
    cluster: tuple[int, int, int, int]
    #: The same of the single member in format 3, which is recorded up to 0.9.0.
    format_3: tuple[int, int, int, int] | None
    audit_summary: str
    pickled_values: int = 152
    #: The same of the single member in format 6, which is recorded from 0.5.0 to 0.9.0.
    format_6: tuple[int, int, int, int] | None = None
    #: The same of the `local:` directory, which is recorded since 0.7.0.
    local: tuple[int, int, int, int] | None = None

    def file(self, name: str) -> Path:
        return Path(__file__).parents[1] / "data" / f"release-{self.version}" / name

    @functools.cached_property
    def pickles(self):
        return json.loads(lzma.decompress(self.file("pickles.json.xz").read_bytes()))


RELEASES = [
    Release(
        "0.3.0",
        (5, 567, 569, 1931),
        (3, 560, 562, 1924),
        "line 1935 has the hash 35e2af26458c8ad7d664a631d1fd1a523afb6b499c8bf3661640ee7434610c8d",
    ),
    Release(
        "0.4.0",
        (5, 640, 642, 2042),
        (3, 676, 678, 2080),
        "line 2049 has the hash 0045df948546fa46d642647ae61ffd6f9c53eec01af44e7e6197c03d149b7d88",
    ),
    Release(
        "0.5.0",
        (5, 805, 807, 2209),
        (3, 691, 693, 2094),
        "line 2306 has the hash 3fa8d266da1c3b30b50470acd94d09d25dbb48cf93d8b04e5a7c72248966ba2d",
        pickled_values=155,
        format_6=(3, 688, 690, 2096),
    ),
    Release(
        "0.6.0",
        (5, 877, 879, 2281),
        (3, 755, 757, 2161),
        "line 2387 has the hash 6a6ca48200d41198e5d5dbb5420cf68cef366e7c183f0bdef6283b15e5527bdd",
        pickled_values=158,
        format_6=(3, 847, 849, 2253),
    ),
    Release(
        "0.7.0",
        (5, 759, 761, 2163),
        (3, 595, 597, 2004),
        "line 2269 has the hash 1b6435e6814049116d08ac8d6d4cf4ce07ecabab8cf61b6c009fd0723b6b7276",
        pickled_values=159,
        format_6=(3, 713, 715, 2121),
        local=(3, 625, 627, 2031),
    ),
    Release(
        "0.8.0",
        (5, 717, 719, 2121),
        (3, 610, 612, 2016),
        "line 2227 has the hash f3838d7fcf14ef715ac044aeea496f585678e8d25c3b1b84d6ffef3ab8162275",
        pickled_values=160,
        format_6=(3, 761, 763, 2169),
        local=(3, 643, 645, 2049),
    ),
    Release(
        "0.9.0",
        (5, 693, 695, 2094),
        (3, 575, 577, 1977),
        "line 2202 has the hash 5bbb895f211987b8a1cc3be84bdd0c242c06c8d64012d1e3cbd9e92a725c5553",
        pickled_values=160,
        format_6=(3, 668, 670, 2067),
        local=(3, 577, 579, 1979),
    ),
    Release(
        "0.10.0",
        (5, 733, 735, 2134),
        None,
        "line 2285 has the hash 0b24e79b0dbb66917ee26e1cd17246f0ac7232cdfc579d747a23353439fa88a4",
        pickled_values=162,
        local=(3, 574, 576, 1976),
    ),
    Release(
        "0.11.0",
        (5, 746, 748, 2138),
        None,
        "line 2313 has the hash 52a07fe433151728e8a0a8d493027c57e92a4745b2857439c42ae02ce1ff6981",
        pickled_values=165,
        local=(3, 567, 569, 1957),
    ),
]


@pytest.fixture(scope="module", params=RELEASES, ids=lambda release: release.version)
def release(request):
    return request.param


class Bank:
    """The class that the recording program has shared, in another module."""

    def __init__(self):
        self.accounts = {"ann": 1000, "bob": 0}
        self.payments = []

    def pay(self, payer, payee, amount):
        self.accounts[payer] -= amount
        self.accounts[payee] += amount
        self.payments.append(amount)

    @reads
    def balance(self, name):
        return self.accounts[name]


def as_recorded(function):
    """Move a function into the recording program, because a cached result belongs to a module and a name."""
    function.__module__, function.__qualname__ = "record_release", function.__name__
    return function


def command(*arguments) -> str:
    """Run a command of `coterie`, which must succeed, and return its output."""
    return output_of("-m", "coterie", *map(str, arguments))


def unpack(release: Release, directory: Path) -> Path:
    with tarfile.open(release.file("members.tar.xz")) as archive:
        # Python 3.11.0 to 3.11.3 have no filters.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
    return directory


@contextlib.contextmanager
def started(members: int, directory: Path, **settings):
    """Start the members in a directory on free ports, and yield the cluster and a client."""
    with (
        coterie.Cluster(members, directory, timeout=TIMEOUT, segment_bytes=1 << 20, **settings) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
    ):
        yield cluster, client


class LocalStore:
    """A `local:` directory, with the interface of a cluster."""

    def __init__(self, directory: Path):
        self.url = f"local:{directory}"
        self.secret = b""

    def connect(self, **options):
        return coterie.connect(self.url, **options)


@contextlib.contextmanager
def started_locally(directory: Path):
    store = LocalStore(directory)
    with store.connect(timeout=TIMEOUT) as client:
        yield store, client


def restore(root: Path, *source) -> Path:
    """Restore a single member, which has the secret of the recorded cluster."""
    command("restore", *source, "--data-dir", root / "restored" / "n0", "--name", "n0")
    shutil.copy(root / "cluster" / "secret", root / "restored")
    return root / "restored"


@dataclasses.dataclass
class Opened:
    """A running cluster with the recorded contents, and where they came from."""

    release: Release
    source: str
    root: Path
    cluster: coterie.Cluster | LocalStore
    client: coterie.Client

    @property
    def numbers(self):
        release = self.release
        single = {"format 3": release.format_3, "format 6": release.format_6, "local": release.local}
        return single.get(self.source, release.cluster)

    @property
    def is_restored(self):
        return self.source in BACKUPS

    @property
    def lacks_expiring_keys(self):
        return self.is_restored and self.release in RELEASES[:4]  # backups keep them since 0.7.0


BACKUPS = ["full backup", "differential", "archive"]
SOURCES = [(release, source) for release in RELEASES for source in ["members", *BACKUPS]]
SOURCES += [(release, "format 3") for release in RELEASES if release.format_3]
SOURCES += [(release, "format 6") for release in RELEASES if release.format_6]
SOURCES += [(release, "local") for release in RELEASES if release.local]


def cases(sources):
    """Return the parameters of `opened`.

    With all sources, CI tries those of the last release, and the members of the others. Of a selection, whose tests
    often start workers, it tries the oldest source, and the last release's members and `local:` directory.
    """
    if sources is SOURCES:
        in_ci = [
            (release, source) for release, source in sources if release is RELEASES[-1] or source == "members"
        ]
    else:
        sources = list(sources)
        in_ci = [sources[0], (RELEASES[-1], "members"), (RELEASES[-1], "local")]
    return [
        pytest.param(
            (release, source),
            id=f"{release.version}-{source}",
            marks=[pytest.mark.ci] if (release, source) in in_ci else [],
        )
        for release, source in sources
    ]


@pytest.fixture(scope="module", params=cases(SOURCES))
def opened(request, tmp_path_factory):
    """The same contents from each source. Each test changes only what no other test reads."""
    release, source = request.param
    root = unpack(release, tmp_path_factory.mktemp("release"))
    match source:
        case "members":
            start = started(3, root / "cluster", audit=root / "audit")
        case "format 3":
            start = started(1, root / "format-3")
        case "format 6":
            start = started(1, root / "format-6")
        case "local":
            start = started_locally(root / "local")
        case "full backup":
            start = started(1, restore(root, root / "full.backup"))
        case "differential":
            start = started(1, restore(root, root / "differential.backup", "--base", root / "base.backup"))
        case _:
            start = started(1, restore(root, root / "archive"))
    with start as (cluster, client):
        yield Opened(release, source, root, cluster, client)


# Members, backups and archives


@pytest.mark.slow
def test_plain_keys_have_their_values(opened):
    kv = opened.client.kv
    assert {entry.key: entry.value for entry in kv.range("plain/")} == {
        b"plain/\x00\xff": bytes(range(256)),
        b"plain/changed": b"3",
        b"plain/empty": b"",
        "plain/größe".encode(): "groß".encode(),
        b"plain/kept": b"green",
        b"plain/late": b"new",
    }
    assert [key for key in kv if not key.startswith((b"plain/", b"new/", b"coterie/"))] == [b"fence"]


@pytest.mark.slow
def test_keys_have_their_revisions_and_versions(opened):
    kv = opened.client.kv
    changed, late = kv.entry("plain/changed"), kv.entry("plain/late")
    assert (changed.create_revision, changed.mod_revision, late.mod_revision) == opened.numbers[:3]
    assert (changed.version, late.version) == (3, 1)
    assert kv.compare_and_swap("plain/changed", changed, "3")
    assert kv.entry("plain/changed").version == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind", "expected", "change"),
    [
        ("prices", dict, {"item 1": 259, "item 2": 257, "tea": [1.5, None]}, ("pop", "item 1")),
        ("log", list, ["first", *range(260)], ("append", "last")),
        ("steps", list, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11], ("pop", 3)),
        ("tags", set, {1, 2, 3, "text"}, ("remove", 2)),
        ("words", collections.Counter, collections.Counter(even=130, odd=130), ("update", ["odd"])),
        ("settings", dict, {"latest": (259, b"\xff", {"a"})}, ("setdefault", "next", (1, 2))),
    ],
    ids=["dict", "list", "list without a snapshot", "set", "Counter", "dict as JSON"],
)
def test_a_shared_container_has_its_elements_and_can_be_changed(opened, name, kind, expected, change):
    codec = "json" if name == "settings" else "pickle"
    shared = opened.client.object(name, kind, codec=codec)
    assert copy.copy(shared) == expected
    (method, *arguments), changed = change, copy.deepcopy(expected)
    assert getattr(shared, method)(*arguments) == getattr(changed, method)(*arguments)
    with opened.cluster.connect(timeout=TIMEOUT) as other:
        assert copy.copy(other.object(name, kind, codec=codec)) == changed


@pytest.mark.slow
def test_an_object_of_a_users_class_has_its_state_and_can_be_changed(opened):
    bank, payments = opened.client.object("bank", Bank), [*[0, 1, 2] * 86, 0, 1, 59]
    assert (bank.accounts, bank.payments) == ({"ann": 800, "bob": 200}, payments)
    # For one source, enough calls that a new snapshot replaces the recorded one.
    count = 256 if opened.source == "format 3" else 1
    for _ in range(count):
        bank.pay("ann", "bob", 1)
    with opened.cluster.connect(timeout=TIMEOUT) as other:
        again = other.object("bank", Bank)
        assert (again.balance("bob"), again.payments) == (200 + count, payments + [1] * count)


@pytest.mark.slow
def test_counters_go_on_counting(opened):
    visits, errors = opened.client.counter("visits"), opened.client.counter("errors")
    assert (visits.value, errors.value) == (1260, -2)
    assert (visits.add(5), errors.add()) == (1265, -1)
    with opened.cluster.connect(timeout=TIMEOUT) as other:
        assert (other.counter("visits").value, other.counter("errors").value) == (1265, -1)


@pytest.mark.slow
def test_a_queue_has_its_items_in_order_with_their_tries_delays_and_failures(opened):
    jobs = opened.client.queue("jobs", tries=2)

    def take(count):
        items = []
        for _ in range(count):
            with jobs.get(timeout=TIMEOUT) as item:
                items.append((item.value.decode(), item.tries))
        return items

    assert (jobs.qsize(), jobs.failures()) == (11, [b"failed 1", b"failed 2"])
    waiting = [(f"waiting {number}", 1) for number in range(1, 7)]
    # Since 0.4.0, a client that closes gives its item back and uses up no try. The backups were made before that.
    was_given_back = opened.release.version != "0.3.0" and not opened.is_restored
    abandoned = ("abandoned", 1 if was_given_back else 2)
    assert take(10) == [("urgent", 1), abandoned, ("tried once", 2), *waiting, ("due", 1)]
    # The item that is left is due in a hundred years.
    with pytest.raises(queue.Empty):
        jobs.get(timeout=0)
    jobs.put("new")
    assert jobs.retry_failures() == 2
    assert sorted(take(3)) == [("failed 1", 1), ("failed 2", 1), ("new", 1)]
    assert (jobs.qsize(), jobs.failures()) == (1, [])


@pytest.mark.slow
def test_cached_results_are_found_by_their_arguments(opened):
    def echo(*args, **named):
        return ["new", args, named]

    cached = opened.client.cached("results", ttl=CENTURY)(as_recorded(echo))
    options = {"b": {2, 1}, "a": b"x"}
    assert cached(3) == ["recorded", (3,), {}]
    # The key of a set or an unsorted dict now begins with its plain form, so the stored result is not used.
    assert cached("text", (1.5, None), options=options) == [
        "new",
        ("text", (1.5, None)),
        {"options": options},
    ]
    assert cached(4) == ["new", (4,), {}]


@pytest.mark.slow
def test_a_fence_refuses_older_tokens_and_admits_new_ones(opened):
    fence = coterie.Fence(opened.client.kv, "fence")
    recorded = opened.numbers[3]
    assert (fence.admits(recorded - 1), fence.admits(recorded)) == (False, True)
    with opened.client.lock("printer", timeout=TIMEOUT) as lock:
        fence.check(lock.token)
        assert lock.token > recorded


@pytest.mark.slow
def test_roles_are_in_force_for_a_recorded_secret(opened):
    roles = opened.client.roles
    if opened.source in ("format 3", "format 6", "local"):
        assert (roles.is_enabled(), roles.rights()) == (False, {})
        roles.grant("bob", read="")
        assert list(roles.rights()) == ["bob"]
        return
    assert roles.is_enabled()
    assert roles.rights() == {
        "ann": Rights(read=(b"plain/",), write=(b"plain/ann/",), lock=(b"ann/",), administer=False),
        "root": Rights(read=(), write=(), lock=(), administer=True),
    }
    with coterie.connect(opened.cluster.url, secret=opened.root / "ann.secret", timeout=TIMEOUT) as ann:
        assert ann.kv["plain/kept"] == b"green"
        with pytest.raises(coterie.AuthError):
            ann.kv.put("plain/kept", "green")
        roles.grant("ann", write="plain/")
        ann.kv.put("plain/kept", "green")


@pytest.mark.slow
@pytest.mark.ci
def test_members_keep_their_history_and_extend_their_audit_trail(release, tmp_path):
    root = unpack(release, tmp_path)
    files = sorted((root / "audit").iterdir())
    recorded = files[0].read_bytes()
    assert release.audit_summary in command("audit", "verify", *files)
    with started(3, root / "cluster", audit=root / "audit") as (_, client):
        assert sorted(member.name for member in client.members) == ["n0", "n1", "n2"]
        assert client.kv.entry("plain/changed", revision=release.cluster[0]).value == b"1"
        client.kv["audited"] = "yes"
        eventually(lambda: all(b'"audited"' in file.read_bytes() for file in files), "a line is missing")
    for file in files:
        assert file.read_bytes().startswith(recorded)
        assert b"missing_lines" not in file.read_bytes()
    assert release.audit_summary not in command("audit", "verify", *files)


@pytest.mark.slow
@pytest.mark.ci
def test_an_archive_is_intact_and_has_earlier_states(release, tmp_path):
    root = unpack(release, tmp_path)
    command("archive", "verify", root / "archive")
    # Just after the first change that the full copy lacks.
    with started(1, restore(root, root / "archive", "--at", release.cluster[1])) as (_, client):
        values = [client.kv.get(f"plain/{name}") for name in ("changed", "deleted", "late")]
        assert values == [b"3", b"x", None]
        assert copy.copy(client.object("prices", dict)) == {"item 0": 258, "item 1": 259, "item 2": 257}
        assert client.counter("visits").value == 1000


@pytest.mark.slow
def test_a_recorded_backup_is_the_base_of_a_new_differential_one(release, tmp_path):
    root = unpack(release, tmp_path)
    base, new = root / "base.backup", root / "new.backup"
    # From the directory of a stopped member, which is read without being started.
    command("backup", root / "cluster" / "n0", new, "--accept-loss", "--since", base)
    with started(1, restore(root, new, "--base", base)) as (_, client):
        assert [client.kv.get(f"plain/{name}") for name in ("kept", "deleted")] == [b"green", None]
        assert copy.copy(client.object("log", list)) == ["first", *range(260)]


# A ledger and pickles


@pytest.fixture
def unpickled(release):
    return lambda name, group="objects": pickle.loads(base64.b64decode(release.pickles[group][name]))


def test_a_ledger_and_a_proof_are_verified(release, unpickled):
    blocks = textbook.verify_ledger(release.file("ledger.jsonl"))
    assert [(block.height, block.entries) for block in blocks] == [
        (1, ("Ann pays Bob 5",)),
        (2, ("Bob pays Cid 2",)),
        (3, ("Cid pays Zoë 1",)),
    ]
    assert blocks[-1].hash == "30113aa67514cdbffcec9c5b8034411e371ce1e273ef5b74e3081f71ed99cfa9"
    proof = unpickled("LedgerProof")
    assert (proof.entry, proof.height) == ("Bob pays Cid 2", 2)
    assert textbook.Ledger(["a", "b", "c", "d"], seed=7).verify(proof)


def test_values_and_exceptions_equal_those_that_the_same_expression_makes_today(release, unpickled):
    for module in ("array.stats", "balance", "protocol", "raft", "ring", "testing"):
        import_module(f"coterie.{module}")
    assert len(release.pickles["values"]) == release.pickled_values
    for expression in release.pickles["values"]:
        old, new = unpickled(expression, "values"), eval(expression)
        assert (type(old), repr(old)) == (type(new), repr(new)), expression
        if isinstance(new, BaseException):
            assert str(old) == str(new), expression
        else:
            assert old == new, expression
        # Compare the attributes that `==` ignores, such as the fields of an exception.
        fields = [name for name in getattr(new, "__dict__", ()) if not name.startswith("_")]
        assert [getattr(old, name) for name in fields] == [getattr(new, name) for name in fields], expression


WEIGHTED, EVEN = {"b": 2, "c": 1, "d": 3}, {"b": 1, "c": 1, "d": 1}
# The weights, and the owners of thirty keys before and after the node "e" is added.
RINGS = {
    "ConsistentHash": (WEIGHTED, "ddcdbbbbdcbcddcdbddddbcbccbdbd", "ddcdbbbbecbceecdbddddbcbccbdbd"),
    "Ketama": (WEIGHTED, "bbbddddcbdddcddddbbbbcdbbdcdcd", "ebbddddcbdddeddddbbbbddbedcded"),
    "Jump": ({"a": 1, "b": 1, "c": 1}, "bbcaaaacbabaacbcacccaacbcaaaaa", "beceeaecbabeacbeacceaacbceaaaa"),
    "Rendezvous": (WEIGHTED, "dbbbcdbcdddbdbbccbbddcdbddcddd", "dbbbcdbcdddbdebcebbddeebdecddd"),
    "Maglev": (EVEN, "cbbbdcbdbcbbcbcbbcbbcbdcbcdbcc", "ceebdcedbcbbcbcbbcbeebdcecdbcc"),
    "Anchor": (EVEN, "bcbddbccdddcccddbddbbdbcbbdbdc", "bebddeccdddcecddbddbbdbcbbeedc"),
    "BoundedLoad": (EVEN, "cdcdcbdbdccdddcdbbdddbcbdcbdcc", "ddedeeddddeddeddeddeeeedddedee"),
}


@pytest.mark.parametrize("name", RINGS)
def test_a_ring_has_the_same_owners_also_after_a_change(name, unpickled):
    ring, keys = unpickled(name), [f"key {number}" for number in range(30)]
    weights, before, after = RINGS[name]
    assert (type(ring).__name__, ring.weights, "".join(map(ring.get, keys))) == (name, weights, before)
    ring.add_node("e")
    assert "".join(map(ring.get, keys)) == after
    if name == "BoundedLoad":
        assert ring.loads == {"b": 3, "c": 3, "d": 0, "e": 0}


SAMPLES, QUERIES = (
    np.array([[0.0, 1], [1, 0], [1, 2], [8, 9], [9, 7], [10, 11]]),
    np.array([[2.0, 2], [7, 8]]),
)
# The targets that the model has learned, a method, and its result for the queries.
MODELS = {
    "LinearRegression": ([2.0, 5, 3, 10, 14, 12], "predict", [5, 9]),
    "LogisticRegression": ([0, 0, 0, 1, 1, 1], "predict_proba", [[0.91085, 0.08915], [0.096594, 0.903406]]),
    "KMeans": (None, "transform", [[1.666667, 9.899495], [9.439868, 2.236068]]),
    "PCA": (None, "transform", [[-4.12454], [3.652174]]),
    "StandardScaler": (None, "transform", [[-0.67146, -0.713746], [0.513469, 0.713746]]),
}


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("name", MODELS)
def test_a_model_predicts_the_same_and_learns_again(name, unpickled):
    sklearn = pytest.importorskip("sklearn")
    with warnings.catch_warnings():
        # scikit-learn warns of each pickle of another of its versions.
        warnings.simplefilter("ignore", import_module("sklearn.exceptions").InconsistentVersionWarning)
        model = unpickled(name)
    targets, method, expected = MODELS[name]
    assert (type(model).__name__, model.memory_limit) == (name, "64MB" if name == "StandardScaler" else None)
    assert repr(model).startswith(f"{name}(")
    for queries in (QUERIES, da.from_array(QUERIES, chunks=1)):
        np.testing.assert_allclose(getattr(model, method)(queries), expected, atol=1e-6)
    if name == "LogisticRegression" and sklearn.__version__.startswith("1.7."):
        # The pickle has the defaults of scikit-learn 1.9, which 1.7 refuses for its own class, too.
        model.set_params(penalty="l2", l1_ratio=None)
    # Samples that are moved give the same results for queries that are moved alike, and the recorded fit does not.
    for learner in (sklearn.clone(model), model):
        learner.fit(da.from_array(SAMPLES + 1, chunks=(3, 2)), targets and np.array(targets))
        np.testing.assert_allclose(getattr(learner, method)(QUERIES + 1), expected, atol=1e-4)


def test_arrays_and_their_functions_compute(unpickled):
    array, masked = unpickled("Array"), unpickled("masked Array")
    assert (array.dtype, array.chunks) == (np.int64, ((2, 1), (3, 1)))
    assert array.compute().tolist() == [[0, 2, 4, 6], [8, 10, 12, 14], [16, 18, 20, 22]]
    assert (masked + 1).compute().tolist() == [None, None, 3, 4]
    assert unpickled("Ufunc")(array[0], 1).compute().tolist() == [1, 3, 5, 7]
    assert unpickled("gufunc")(array.rechunk(-1)).compute().tolist() == [12, 44, 76]


def test_random_generators_go_on_where_they_were(unpickled):
    assert unpickled("Generator").integers(0, 1000, 4).compute().tolist() == [455, 906, 510, 201]
    assert unpickled("RandomState").randint(0, 1000, 4).compute().tolist() == [455, 906, 510, 201]


def test_bags_compute(unpickled):
    assert unpickled("Bag").npartitions == 2
    with coterie.Pool(1, backend="thread") as pool:
        assert unpickled("Bag").map(str).compute(engine=pool) == ["1", "2", "3"]
        assert unpickled("Item").compute(engine=pool) == 6
        assert sorted(unpickled("grouped Bag").compute(engine=pool)) == [(1, ["a"]), (2, ["bb", "cc"])]


def test_a_history_is_checked(unpickled):
    history = unpickled("History")
    assert list(history) == [
        check.Operation("c1", "write", 1, start=0, end=1),
        check.Operation("c2", "read", result=2, start=2, end=3),
    ]
    assert check.linearizable(history, "register").is_linearizable is False
    assert repr(unpickled("MultiRegister")) == "MultiRegister(initial=5)"


def test_a_trace_is_filtered_and_a_diagram_is_drawn(unpickled):
    trace, diagram = unpickled("Trace"), unpickled("Diagram")
    elected = trace.filter(verb="become")[-1]
    assert (len(trace), elected.step, elected.node, elected.role, elected.term) == (166, 21, 3, "Leader", 1)
    assert (diagram.drawn, diagram.left_out) == (8, 55)
    assert diagram.text() == trace.plot(events=8).text()
    assert "Leader 1" in diagram.text()
    assert diagram.svg.startswith("<svg")


def test_the_pickled_roles_of_the_textbook_keep_working(unpickled):
    participant = unpickled("Participant")
    assert unpickled("Coordinator").receive_all() == ["ready"]
    participant.receive("commit")
    assert (participant.told, participant.committed) == (["prepare", "commit"], True)
    assert (unpickled("Proposer").value, unpickled("Acceptor").value) == ("blue", "blue")
    assert textbook.paxos([unpickled("Proposer")], [unpickled("Acceptor")]) == "blue"
    assert unpickled("PaxosProposer").request() == ["blue", "green"]
    roles = [unpickled(name) for name in ("Leader", "Follower", "Observer")]
    assert [(role.name, role.log) for role in roles] == [("l", []), ("f", []), ("o", [])]


def test_objects_without_public_state_are_unpickled(unpickled):
    assert type(unpickled("Process")) is sim.Process
    assert type(unpickled("Steps").delete("key")) is coterie.client.Steps
    pytest.importorskip("joblib")
    assert unpickled("CoterieBackend").effective_n_jobs(2) == 2


# New in 0.4.0


class Euros:
    def __init__(self):
        self.euros = 0

    def deposit(self, euros):
        self.euros += euros


class Cents:
    def __init__(self):
        self.cents = 0

    def deposit(self, cents):
        self.cents += cents


@pytest.fixture(scope="module", params=RELEASES[1:], ids=lambda release: release.version)
def latest(request, tmp_path_factory):
    root = unpack(request.param, tmp_path_factory.mktemp("release"))
    with started(3, root / "cluster") as (cluster, client):
        yield Opened(request.param, "members", root, cluster, client)


@pytest.mark.slow
@pytest.mark.ci
def test_a_migrated_object_is_not_migrated_again_and_refuses_the_old_version(latest):
    migrated = []
    with latest.client.object(
        "account", Cents, version=1, migrate=lambda *old: migrated.append(old)
    ) as cents:
        cents.deposit(5)
        assert (cents.cents, migrated) == (455, [])
    with pytest.raises(coterie.StoppedError, match="version"):
        latest.client.object("account", Euros).deposit(1)


@pytest.mark.slow
@pytest.mark.ci
def test_a_call_of_a_killed_process_that_no_snapshot_contains_can_be_replayed(latest, monkeypatch):
    # No process is left that could store a snapshot, so the length of the wait for one decides nothing.
    snapshot_timeout = CallLog.snapshot_timeout
    monkeypatch.setattr(
        CallLog, "snapshot_timeout", lambda log: 0 if log.position.behind else snapshot_timeout(log)
    )
    with latest.client.object("unsaved", Euros, replay=True) as account:
        account.deposit(1)
        assert account.euros == 8


@pytest.mark.slow
@pytest.mark.ci
def test_a_waiting_item_with_a_key_still_prevents_duplicates(latest):
    keyed, values = latest.client.queue("keyed"), []
    for user in ("bob", "cid"):
        keyed.put(f"another mail to {user}", key=user)
    while keyed.qsize():
        with keyed.get(timeout=TIMEOUT) as item:
            values.append(item.value)
    assert values == [b"mail to ann", b"mail to bob", b"another mail to cid"]


@pytest.mark.slow
@pytest.mark.ci
def test_a_pickled_client_and_its_recipes_connect_again(latest):
    recorded = (latest.root / "handles.pickle").read_bytes()
    moved, count = re.subn(rb"coterie://[\d.:,]+", latest.cluster.url.encode(), recorded)
    assert count
    client, kv, visits, steps, keyed = pickle.loads(moved)
    with client:
        assert (kv["plain/kept"], visits.add(), list(steps)) == (b"green", 1261, list(range(12)))
        assert keyed.qsize() == latest.client.queue("keyed").qsize()


@pytest.mark.parametrize("recorded", RELEASES[1:], ids=lambda release: release.version)
def test_a_hasher_for_memcached_has_the_same_servers(recorded):
    hasher = pickle.loads(base64.b64decode(recorded.pickles["objects"]["MemcacheHasher"]))
    assert "".join(hasher.get_node(f"key {number}")[0] for number in range(20)) == "aababaababbbbbbaabba"


# New in 0.5.0

since_format_6 = pytest.mark.parametrize(
    "opened",
    cases(
        (release, source) for release, source in SOURCES if release in RELEASES[2:] and source != "format 3"
    ),
    indirect=True,
    scope="module",
)
# The same data was written twice: members read one copy from their snapshot, and the other from their log.
in_snapshot_and_log = pytest.mark.parametrize("home", ["snapshot", "log"])


@pytest.mark.slow
@since_format_6
@in_snapshot_and_log
def test_batched_puts_have_their_values(opened, home):
    kv = opened.client.kv
    assert [int(entry.value) for entry in kv.range(f"new/{home}/batch/")] == list(range(20))
    assert [(entry.value, entry.version) for entry in kv.range(f"new/{home}/task/")] == [(b"2", 3)] * 8


@pytest.mark.slow
@since_format_6
@in_snapshot_and_log
def test_a_key_keeps_its_time_to_live_until_it_is_written_again(opened, home):
    kv = opened.client.kv
    key = f"new/{home}/expiring"
    if opened.lacks_expiring_keys:
        assert key not in kv
        return
    assert kv[key] == b"for fifty years"
    assert CENTURY / 4 < kv.ttl(key) <= CENTURY / 2
    kv.put(key, "forever")
    assert (kv.ttl(key), bool(kv.entry(key).lease)) == (math.inf, False)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    ("recorded", "members", "directory"),
    [(release, 3, "cluster") for release in RELEASES[2:]]
    + [(release, 1, "format-6") for release in RELEASES if release.format_6],
    ids=lambda value: getattr(value, "version", None),
)
def test_a_key_that_a_release_has_written_expires(recorded, members, directory, tmp_path):
    with started(members, unpack(recorded, tmp_path) / directory) as (_, client):
        revision = int(client.kv["new/revision of brief"])
        assert client.kv.entry("new/brief", revision=revision).value == b"for three seconds"
        eventually(lambda: "new/brief" not in client.kv, "the key stays")


@pytest.mark.slow
@since_format_6
@in_snapshot_and_log
def test_a_queue_has_the_reasons_of_its_failures_and_its_postponed_items(opened, home):
    mails = opened.client.queue(f"{home} mails", tries=2)
    assert mails.counts() == {"waiting": 3, "running": 0, "failed": 1}
    assert mails.failure_reasons() == [(b"bounced", "no such user")]
    for expected in [(b"tried once", 2), (b"waiting", 1)]:
        with mails.get(timeout=TIMEOUT) as mail:
            assert (mail.value, mail.tries) == expected
    with pytest.raises(queue.Empty):
        mails.get(timeout=0)
    assert mails.counts() == {"waiting": 1, "running": 0, "failed": 1}


WORKER = """
import sys
import coterie
from coterie.tasks import Tasks

url, secret, name, period = sys.argv[1:]
with coterie.connect(url, secret=bytes.fromhex(secret) or None, timeout=60) as client:
    tasks = Tasks(name, client)
    tasks.task(lambda first, second: first + second, name="add")
    tasks.task(lambda: print("tidied"), name="tidy", every=float(period) or None)
    tasks.work(concurrency=1, burst=True)
"""


def work(opened: Opened, name: str, period: float = 0) -> str:
    """Run the jobs that are due in a worker, and return what they print."""
    return output_of("-c", WORKER, opened.cluster.url, opened.cluster.secret.hex(), name, str(period))


@pytest.mark.slow
@since_format_6
@in_snapshot_and_log
def test_jobs_keep_their_states_and_results_and_a_waiting_job_runs(opened, home):
    tasks = Tasks(home, opened.client, tries=1)
    adding = tasks.task(lambda first, second: first + second, name="add")
    jobs = {
        status: tasks.job(id) for status, id in json.loads(opened.client.kv[f"new/{home}/job ids"]).items()
    }
    statuses = [jobs[status].status() for status in ("waiting", "failed", "done", "canceled")]
    if opened.lacks_expiring_keys:  # such as results and cancellations
        assert statuses == ["waiting", "failed", "unknown", "unknown"]
    else:
        assert statuses == ["waiting", "failed", "done", "canceled"]
        assert jobs["done"].result(timeout=0) == 5
    with pytest.raises(coterie.TaskError, match="ZeroDivisionError"):
        jobs["failed"].result(timeout=0)
    assert adding.options(key="sum").enqueue(0, 0).id == jobs["waiting"].id
    work(opened, home)
    assert jobs["waiting"].result(timeout=0) == 9


@pytest.mark.slow
@since_format_6
@in_snapshot_and_log
def test_a_periodic_task_runs_again_only_in_a_later_period(opened, home):
    # The release has run the job of the century that began in 1970.
    assert work(opened, f"{home} periodic", period=CENTURY) == ""
    # Move that period back, instead of waiting for the next one.
    [period] = opened.client.kv.range(f"coterie/queue/{quote(f'{home} periodic', safe='')}/period/")
    opened.client.kv[period.key] = repr(float(period.value) - CENTURY)
    assert work(opened, f"{home} periodic", period=CENTURY).split() == ["tidied"]


@pytest.mark.slow
@since_format_6
@in_snapshot_and_log
def test_a_cached_result_is_found_without_its_ignored_argument(opened, home):
    @opened.client.cached(f"{home} pages", ttl=CENTURY, budget="1 MiB", ignore=["session"])
    @as_recorded
    def page(path, session):
        return ["new", path, session]

    assert page("/cart", session=2) == ["recorded", "/cart", 1]
    page.invalidate("/cart", session=3)
    assert page("/cart", session=4) == ["new", "/cart", 4]


# New in 0.6.0

NEWEST_SOURCES = [
    (release, source) for release, source in SOURCES if release.local and not source.startswith("format")
]
since_format_8 = pytest.mark.parametrize(
    "opened", cases([(RELEASES[3], "members"), *NEWEST_SOURCES]), indirect=True, scope="module"
)


@pytest.mark.slow
@since_format_8
@in_snapshot_and_log
def test_deadlines_stay_as_they_were_last_set(opened, home):
    kv = opened.client.kv
    prefix = f"new/{home}/deadline/"
    assert [entry.value for entry in kv.range(prefix)] == [b"1", b"2", b"3"]
    assert kv.ttl(prefix + "removed") == math.inf
    for name in ("added", "swapped"):
        assert CENTURY / 4 < kv.ttl(prefix + name) <= CENTURY / 2


@pytest.mark.slow
@since_format_8
@in_snapshot_and_log
def test_a_job_of_a_task_with_its_own_tries_runs(opened, home):
    tasks = Tasks(f"{home} own tries", opened.client)
    tasks.task(lambda first, second: f"{first} {second}", name="add", tries=1)
    tasks.work(concurrency=1, burst=True)
    job = tasks.job(opened.client.kv[f"new/{home}/job with own tries"].decode())
    assert job.result(timeout=0) == "1 text"


@pytest.mark.parametrize("recorded", RELEASES[3:], ids=lambda release: release.version)
def test_a_player_is_saved(recorded, tmp_path):
    player = pickle.loads(base64.b64decode(recorded.pickles["objects"]["Player"]))
    player.save(tmp_path / "election.html")
    assert "n3" in (tmp_path / "election.html").read_text(encoding="utf-8")


# New in 0.7.0

since_format_9 = pytest.mark.parametrize("opened", cases(NEWEST_SOURCES), indirect=True, scope="module")
in_local_directory = pytest.mark.parametrize(
    "opened", cases((release, "local") for release in RELEASES[4:]), indirect=True, scope="module"
)


@pytest.mark.slow
@since_format_9
@in_snapshot_and_log
def test_jobs_run_in_the_order_of_their_priorities(opened, home, tmp_path):
    tasks = Tasks(f"{home} priorities", opened.client)
    started = tmp_path / "started"

    def add(first, second):
        with started.open("a", encoding="utf-8") as file:
            print(first + second, file=file)

    for name in ("add", "add first"):
        tasks.task(add, name=name)
    tasks.work(concurrency=1, burst=True)
    assert started.read_text(encoding="utf-8").splitlines() == ["urgent job", "ordinary job"]


@pytest.mark.slow
@in_local_directory
def test_the_lock_of_the_process_that_has_left_a_local_directory_is_freed(opened):
    with opened.client.lock("held", timeout=TIMEOUT) as lock:
        assert lock.token > opened.numbers[3]


@pytest.mark.slow
@in_local_directory
def test_djangos_cache_has_its_entries(opened):
    pytest.importorskip("django")
    cache = coterie.django.Cache(opened.cluster.url, {"KEY_PREFIX": "shop"})
    assert (cache.get("page"), cache.get("page", version=2)) == ({"title": "Tea"}, "second version")
    assert cache.incr("visits") == 43


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("recorded", RELEASES[4:], ids=lambda release: release.version)
def test_a_lazy_frame_computes(recorded):
    frame = pickle.loads(base64.b64decode(recorded.pickles["objects"]["LazyFrame"]))
    assert frame.compute(scheduler="sync")["cups"].tolist() == [1, 2]


# New in 0.8.0


@pytest.mark.parametrize("recorded", RELEASES[5:], ids=lambda release: release.version)
def test_systems_and_groups_of_the_textbook_continue(recorded):
    def unpickled(name):
        return pickle.loads(base64.b64decode(recorded.pickles["objects"][name]))

    system = unpickled("DistributedSystem")
    assert (system.data, unpickled("Node").data) == (["tea"], ["tea"])
    system.primary.stop()
    assert system.data == ["tea"]
    assert system.primary.running
    assert unpickled("Paxos").propose("green") == "blue"
    acceptors = unpickled("PaxosAcceptor")
    acceptors.process(["green"])
    assert acceptors.response() == ["blue"] * 3
    assert unpickled("PaxosMessage") == textbook.PaxosMessage("accept", (1, 2), "blue")


# New in 0.10.0

since_format_10 = pytest.mark.parametrize(
    "opened",
    cases((release, source) for release, source in SOURCES if release in RELEASES[7:]),
    indirect=True,
    scope="module",
)


@pytest.mark.slow
@since_format_10
@in_snapshot_and_log
def test_a_rate_limit_still_counts_its_units(opened, home):
    logins = opened.client.rate_limit(f"{home} logins", 5, per=CENTURY / 2)
    refusal = logins.try_acquire("ann", cost=3)
    assert (refusal.allowed, refusal.remaining) == (False, 2)
    assert CENTURY / 4 < refusal.retry_after <= CENTURY / 2
    assert [bool(logins.try_acquire("ann")) for _ in range(3)] == [True, True, False]


@pytest.mark.slow
@since_format_10
@in_snapshot_and_log
@pytest.mark.parametrize("window", ["fixed-window", "moving-window"])
def test_the_windows_of_the_package_limits_still_count_their_hits(opened, home, window):
    limits = pytest.importorskip("limits")
    storage = import_module("coterie.limits").CoterieStorage(
        f"coterie+{opened.cluster.url}",
        key_prefix=home,
        secret=opened.cluster.secret or None,
        timeout=TIMEOUT,
    )
    with storage.storage:
        limiter = limits.strategies.STRATEGIES[window](storage)
        assert [limiter.hit(limits.parse("5 per 50 years"), window) for _ in range(3)] == [True, True, False]


@pytest.mark.slow
@since_format_10
@in_snapshot_and_log
def test_the_arguments_and_results_of_jobs_have_their_types(opened, home):
    value = (
        {7: {"a"}, None: frozenset([1])},
        b"\xff",
        UUID(int=1),
        Decimal("1.50"),
        [date(2020, 1, 2), datetime(2020, 1, 2, 3, tzinfo=UTC), timedelta(days=1)],
    )
    tasks = Tasks(f"{home} types", opened.client)
    tasks.task(lambda argument: repr(argument), name="identity")  # noqa: PLW0108 - a task needs a signature
    ids = json.loads(opened.client.kv[f"new/{home}/typed job ids"])
    tasks.work(concurrency=1, burst=True)
    assert repr(tasks.job(ids["done"]).result(timeout=0)) == repr(value)
    assert tasks.job(ids["waiting"]).result(timeout=0) == repr(value)
    assert tasks.job(ids["later"]).status() == "waiting"


@pytest.mark.slow
@since_format_10
@in_snapshot_and_log
def test_jobs_wait_for_their_pause_and_their_rate_limit_and_then_run(opened, home):
    def define(rate):
        tasks = Tasks(f"{home} parked", opened.client)
        tasks.task(lambda first, second: first + second, name="limited", rate=rate, per=CENTURY / 2)
        return tasks, tasks.task(lambda first, second: first + second, name="paused")

    tasks, paused = define(rate=1)
    jobs = [*map(tasks.job, json.loads(opened.client.kv[f"new/{home}/parked job ids"]))]
    tasks.work(concurrency=1, burst=True)
    assert paused.is_paused()
    assert [job.status() for job in jobs] == ["waiting", "waiting", "done", "waiting", "waiting"]
    paused.resume()
    # The recorded start still counts, so a rate of two leaves room for one job.
    define(rate=2)[0].work(concurrency=1, burst=True)
    assert [job.result(timeout=0) for job in jobs[:4]] == ["paused 1", "paused 2", "limited 0", "limited 1"]
    assert jobs[4].status() == "waiting"


@pytest.mark.slow
@since_format_10
@in_snapshot_and_log
def test_two_cached_functions_of_one_name_have_their_own_results(opened, home):
    def price(_article):
        return "new price"

    def stock(_article):
        return "new stock"

    functions = [
        opened.client.cached(f"{home} shop", ttl=CENTURY)(as_recorded(each)) for each in (price, stock)
    ]
    assert [each("tea") for each in functions] == [3, 100]
    functions[0].invalidate("tea")
    assert [each("tea") for each in functions] == ["new price", "new stock"]


# New in 0.11.0

since_format_11 = pytest.mark.parametrize(
    "opened",
    cases((release, source) for release, source in SOURCES if release in RELEASES[8:]),
    indirect=True,
    scope="module",
)


@pytest.mark.slow
@since_format_11
@in_snapshot_and_log
def test_jobs_wait_for_their_lines_and_their_dependencies_and_then_run(opened, home):
    tasks = Tasks(f"{home} graphs", opened.client)
    tasks.task(lambda first, second: first + second, name="add")
    paused = tasks.task(lambda first, second: first + second, name="paused")
    ids = json.loads(opened.client.kv[f"new/{home}/graph job ids"])
    jobs = [tasks.job(ids[name]) for name in ("first in line", "second in line", "blocked", "last of many")]
    tasks.work(concurrency=1, burst=True)
    assert [job.status() for job in jobs] == ["waiting"] * 4
    paused.resume()
    tasks.work(concurrency=1, burst=True)
    assert [job.result(timeout=0) for job in jobs] == [13, 5, 113, 65]
    with pytest.raises(coterie.TaskError, match=r"depends on the job .*ZeroDivisionError"):
        tasks.job(ids["failed"]).result(timeout=0)
    assert tasks.queue.counts() == {"waiting": 0, "running": 0, "failed": 2}


@pytest.mark.parametrize("recorded", RELEASES[8:], ids=lambda release: release.version)
def test_an_experiment_has_its_messages_and_its_decision(recorded):
    run = pickle.loads(base64.b64decode(recorded.pickles["objects"]["Experiment"]))
    assert (run.messages, run.decision) == ({"Prepare": 2, "Vote": 2, "Commit": 2}, "committed")
