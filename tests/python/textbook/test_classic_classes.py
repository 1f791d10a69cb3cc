"""Whatever a reader does to a class takes effect, warns or raises, unless it changes a documented copy.

Each class of `MODULES` needs a row in `ROWS`. The tests try its public attributes without being told of them.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import hashlib
import inspect
import io
import pickle
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import pytest

import coterie
from coterie import balance, ring, textbook

MODULES = [ring, balance, textbook]

#: Does something with an object.
Action = Callable[[Any], object]


@dataclass(frozen=True)
class Row:
    """How to build a class, and how to see what its objects do."""

    cls: type
    #: Returns new positional arguments for the constructor.
    arguments: Callable[[], tuple[Any, ...]]
    #: Uses an object, and returns its behavior as a value that is equal for objects with the same history.
    observe: Action
    #: The constructor's keyword arguments.
    options: Mapping[str, Any] = field(default_factory=dict)
    #: Pairs of a method and an action that has to call it if it is overridden. The constructor's calls count, too.
    calls: tuple[tuple[str, Action], ...] = ()
    #: The values to assign to attributes. Any other attribute gets a value of its present type.
    assignments: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)
    #: The attributes whose documentation says that they are copies.
    copies: tuple[str, ...] = ()
    #: The attributes that are documented as results, or as the program's own. Assigning them changes no behavior.
    results: tuple[str, ...] = ()
    #: Actions whose second call must have an effect or another result, warn or raise.
    repeats: tuple[Action, ...] = ()
    #: Actions whose second call must change nothing.
    idempotent: tuple[Action, ...] = ()
    #: Whether a subclass can have an `__init__` with other parameters. Records and leases cannot.
    has_init: bool = True
    #: Whether objects can be copied and pickled. Otherwise that must raise `TypeError`.
    is_copyable: bool = True
    #: Whether the class cannot be built, and says so.
    is_abstract: bool = False
    #: Releases an object's resources.
    close: Action = lambda _: None


# Rings

NODES = ["red", "green", "blue"]
KEYS = [f"key-{number}" for number in range(40)]


def ring_row(cls: type, **changes: Any) -> Row:
    row = Row(
        cls,
        arguments=lambda: (list(NODES),),
        observe=lambda it: (list(it), it.weights, [it.get(key) for key in KEYS]),
        calls=(
            ("add_node", lambda _: None),
            ("get", lambda it: it.get_many(KEYS)),
            ("get", lambda it: it.get_n("key", 2)),
            ("get", lambda it: balance.Hashed(it).pick("key")),
        ),
        copies=("nodes", "weights", "loads"),
        repeats=(lambda it: it.add_node("black"), lambda it: it.remove_node("blue")),
        idempotent=(lambda it: it.get("key"), lambda it: it.__init__(["black", "white"])),
    )
    return dataclasses.replace(row, **changes)


RING_ROWS = [
    ring_row(ring.Ring, is_abstract=True),
    ring_row(
        ring.ConsistentHash,
        assignments={
            "virtual_node_number": (3, 0, 2.5),
            "hash_function": (hashlib.sha1, hash),
            "virtual_nodes": (set(),),
        },
    ),
    ring_row(ring.Ketama),
    ring_row(ring.Jump),
    ring_row(ring.Rendezvous),
    ring_row(ring.Maglev, options={"table_size": 101}),
    ring_row(ring.Anchor),
    ring_row(ring.BoundedLoad),
    Row(ring.Laws, lambda: tuple(ring.Jump.laws), tuple, has_init=False),
    Row(
        ring.MemcacheHasher,
        arguments=lambda: (ring.Rendezvous(NODES),),
        observe=lambda it: (it.add_node("a:1"), it.add_node("b:1"), [it.get_node(key) for key in KEYS]),
        repeats=(lambda it: (it.add_node("c:1"), it.remove_node("c:1"), it.remove_node("c:1")),),
        idempotent=(lambda it: it.add_node("c:1"),),
    ),
]

# Balancers


def picks(balancer: Any) -> object:
    return balancer.backends, [balancer.pick(key) for key in KEYS]


def serve(balancer: Any) -> None:
    with balancer.lease("key"):
        pass


def balancer_row(cls: type, **changes: Any) -> Row:
    row = Row(
        cls,
        arguments=lambda: (list(NODES),),
        observe=picks,
        calls=(
            ("pick", serve),
            ("done", serve),
            ("pick", lambda it: balance.Healthy(it).pick("key")),
            ("pick", lambda it: serve(balance.Healthy(it))),
            ("done", lambda it: balance.Healthy(it).done("red", 0.1)),
            ("add", lambda it: balance.Healthy(it).add("black")),
            ("remove", lambda it: balance.Healthy(it).remove("red")),
        ),
        copies=("backends", "ring"),
        repeats=(lambda it: it.add("black"), lambda it: it.remove("red"), lambda it: it.__init__(["black"])),
        idempotent=(lambda it: it.set_weight("red", 1),),
    )
    return dataclasses.replace(row, **changes)


def record_row(cls: type, make: Callable[[], Any], **changes: Any) -> Row:
    def values(record: Any) -> tuple[Any, ...]:
        return tuple(getattr(record, each.name) for each in dataclasses.fields(record) if not each.kw_only)

    return Row(cls, lambda: values(make()), values, has_init=False, **changes)


SEED = {"seed": 1}
LABELS = {"red": {"tls": True}, "green": {"tls": False}, "blue": {"tls": True}}
BALANCE_ROWS = [
    balancer_row(balance.Balancer, is_abstract=True),
    balancer_row(balance.RoundRobin),
    balancer_row(balance.WeightedRoundRobin, options={"weights": [3, 2, 1]}),
    balancer_row(balance.Random, options=SEED),
    balancer_row(balance.WeightedRandom, options=SEED | {"weights": [3, 2, 1]}),
    balancer_row(balance.LeastConnections, options={"weights": [3, 2, 1]}),
    balancer_row(balance.PowerOfTwoChoices, options=SEED),
    balancer_row(balance.PeakEwma, options=SEED | {"clock": float}),
    balancer_row(balance.Hashed, arguments=lambda: (ring.ConsistentHash(NODES),)),
    balancer_row(balance.Healthy, arguments=lambda: (balance.RoundRobin(NODES),)),
    balancer_row(
        balance.Trusted,
        arguments=lambda: (balance.RoundRobin(NODES),),
        options={"require": {"tls": True}, "labels": LABELS},
    ),
    Row(
        balance.Lease,
        arguments=lambda: (balance.RoundRobin(NODES), None, None, None),
        observe=lambda it: it.backend,
        calls=(("close", lambda it: it.__exit__(None, None, None)),),
        repeats=(lambda it: it.close(),),
        has_init=False,
        is_copyable=False,
        close=lambda it: it.close(),
    ),
    Row(
        balance.Proxy,
        # No request is sent, so nothing connects to these backends.
        arguments=lambda: ("127.0.0.1:0", ["127.0.0.1:1"]),
        observe=lambda it: list(it.stats().backends),
        calls=(("close", lambda it: it.__exit__(None, None, None)),),
        assignments={
            "balancer": (balance.RoundRobin(["127.0.0.1:2"]),),
            "routes": ({"/a": ["127.0.0.1:2"]},),
        },
        copies=("addresses",),
        repeats=(lambda it: it.add("127.0.0.1:2"), lambda it: it.remove("127.0.0.1:1")),
        idempotent=(lambda it: it.reload(["127.0.0.1:2"]), lambda it: it.close()),
        is_copyable=False,
        close=lambda it: it.close(0),
    ),
    record_row(balance.Route, lambda: balance.Route(("127.0.0.1:1",))),
    record_row(balance.Stats, lambda: balance.RoundRobin(NODES).stats()),
    record_row(balance.BackendStats, lambda: balance.RoundRobin(NODES).stats().backends["red"]),
    record_row(balance.ProxyStats, lambda: balance.ProxyStats(0, 0, 0, 0, 0, 0, {"a:1": None})),
]

# The textbook


def printed(action: Action) -> Action:
    """Return an action that returns what this one returns and prints, or else its error."""

    def run(thing: Any) -> object:
        with contextlib.redirect_stdout(io.StringIO()) as output, warnings.catch_warnings(action="ignore"):
            try:
                return repr(action(thing)), output.getvalue()
            except coterie.CoterieError as error:
                return repr(error)

    return run


def use_node(node: Any) -> object:
    other = textbook.Node("other", weight=0.5)
    other.receive_data(node, node.data)
    other.receive_weight(node, node.weight)
    node.process_request()
    return node.vote("tea"), node.votes, other.leader, other.term


def in_system(action: Action) -> Action:
    """Return an action that makes a node a primary and then a backup."""

    def run(node: Any) -> None:
        action(textbook.DistributedSystem([node, "other"]))
        action(textbook.DistributedSystem(["other", node]))

    return run


def use_system(system: Any) -> object:
    for request in range(4):
        system.process_request(request)
    system.set_data("x")
    return system.run()


def use_group(group: Any) -> object:
    return group.propose("tea"), group.nodes


def replicate(leader: Any, followers: Any) -> object:
    for _ in range(4):
        followers.process(leader.request())
        leader.respond(followers.response())
    return leader, followers


def commit(coordinator: Any, participant: Any) -> object:
    return coterie.three_phase_commit(coordinator, [participant], timeout=None)


def follower_row(cls: type) -> Row:
    def two_rounds(node: Any) -> object:
        nodes = [node, textbook.Follower("other")]
        textbook.raft(nodes, "x")
        textbook.raft(nodes, "y")
        return [each.role for each in nodes], node.name, node.log

    return Row(
        cls,
        arguments=lambda: ("a",),
        observe=printed(two_rounds),
        calls=(("receive_vote", printed(two_rounds)), ("receive_log", printed(two_rounds))),
        assignments={"role": ("follower" if cls is textbook.Observer else "observer",)},
        results=("leader", "log"),
        repeats=(lambda it: textbook.raft([it, "other"], len(it.log)) and list(it.log),),
    )


def ledger_block() -> Any:
    return textbook.LedgerBlock(1, "hash", "parent", ("entry",), {"a": "signature"})


def experiment_arguments() -> tuple[Any, ...]:
    run = textbook.play("commit", seconds=0.01)
    return run.protocol, run.seed, run.trace, run._events, ("state",), [0.001]


TEXTBOOK_ROWS = [
    Row(
        textbook.Node,
        arguments=lambda: ("a",),
        observe=printed(use_node),
        calls=(
            ("start", in_system(lambda system: system.start())),
            ("join", in_system(lambda system: system.join())),
            ("vote", in_system(lambda system: system.run())),
            ("process_request", in_system(lambda system: system.process_request("request"))),
            ("set_data", in_system(lambda system: system.set_data("x"))),
            ("set_backup", in_system(lambda system: system.set_data("x"))),
            ("set_backup", lambda it: textbook.DistributedSystem([it]).set_backup("x")),
            ("receive_proposal", lambda it: textbook.Paxos([it]).propose("tea")),
            ("receive_decision", lambda it: textbook.Paxos([it]).decide("tea")),
            ("receive_decision", lambda it: textbook.paxos(["tea"], [it])),
            ("receive_start", lambda it: textbook.Raft([it]).start()),
            ("receive_vote", lambda it: textbook.Raft([it]).vote(it)),
        ),
        assignments={"requests": (3, ["a"]), "votes": (3, ["a"])},
        results=("backup", "leader", "lock"),  # a subclass may have a lock of its own
        repeats=(lambda it: it.process_request(), lambda it: it.vote("tea")),
        idempotent=(lambda it: it.update_data("x"), lambda it: it.update_weight(2), lambda it: it.stop()),
    ),
    Row(
        textbook.DistributedSystem,
        arguments=lambda: (list(NODES),),
        observe=printed(use_system),
        calls=(("select_node", lambda it: it.process_request("request")),),
        assignments={
            "policy": (lambda nodes: balance.RoundRobin(nodes[1:]),),
            "nodes": (["black"],),
            "backups": ([], ["black"]),
            "primary": ("blue", "black"),
        },
        repeats=(lambda it: it.process_request("request"), lambda it: it.select_node()),
        idempotent=(lambda it: it.run(), lambda it: it.set_data("x"), lambda it: it.set_backup("x")),
    ),
    Row(
        textbook.Paxos,
        arguments=lambda: (list(NODES),),
        observe=printed(use_group),
        calls=(("propose", lambda it: it.decide("tea")),),
        copies=("proposals",),
        results=("value", "proposals", "accepted_values"),  # a subclass may use these names for its own data
        idempotent=(lambda it: it.propose("coffee"), lambda it: it.crash("red")),
    ),
    Row(
        textbook.Raft,
        arguments=lambda: (list(NODES),),
        observe=printed(lambda it: (it.append("x"), it.log, it)),
        calls=(("start", lambda it: it.append("x")),),
        repeats=(lambda it: it.append("x"),),
        idempotent=(lambda it: it.start(), lambda it: it.vote("red")),
        is_copyable=False,
    ),
    Row(
        textbook.Ledger,
        arguments=lambda: ([*NODES, "black"],),
        observe=printed(lambda it: (it.append("x"), it.blocks)),
        copies=("blocks",),
        repeats=(lambda it: it.append("x"),),
        is_copyable=False,
    ),
    Row(
        textbook.Proposer,
        arguments=lambda: ("tea",),
        observe=lambda it: textbook.paxos([it], NODES),
        calls=tuple((name, lambda it: textbook.paxos([it], NODES)) for name in ("request", "respond")),
        idempotent=(lambda it: textbook.paxos([it], NODES),),
    ),
    Row(
        textbook.Acceptor,
        arguments=tuple,
        observe=lambda it: textbook.paxos(["tea"], [it]),
        calls=tuple((name, lambda it: textbook.paxos(["tea"], [it])) for name in ("process", "response")),
        idempotent=(lambda it: textbook.paxos([repr(it)], [it]),),
    ),
    Row(
        textbook.PaxosProposer,
        arguments=lambda: (list(NODES),),
        observe=lambda it: (it.request(), it.prepare(textbook.PaxosAcceptor(NODES))),
        results=("chosen",),
        repeats=(lambda it: it.prepare(textbook.PaxosAcceptor(NODES)),),
    ),
    Row(
        textbook.PaxosAcceptor,
        arguments=lambda: (list(NODES),),
        observe=lambda it: (it.process(["tea"]), it.response()),
        idempotent=(lambda it: it.process([repr(it)]),),
    ),
    Row(
        textbook.RaftLeader,
        arguments=lambda: (list(NODES), "x"),
        observe=printed(lambda it: replicate(it, textbook.RaftFollower(NODES))),
        repeats=(lambda it: it.request(),),
        is_copyable=False,
    ),
    Row(
        textbook.RaftFollower,
        arguments=lambda: (list(NODES),),
        observe=printed(lambda it: replicate(textbook.RaftLeader(NODES, "x"), it)),
        is_copyable=False,
    ),
    *map(follower_row, (textbook.Leader, textbook.Follower, textbook.Observer)),
    Row(
        textbook.Coordinator,
        arguments=tuple,
        observe=lambda it: commit(it, textbook.Participant()),
        calls=tuple(
            (name, lambda it: commit(it, textbook.Participant())) for name in ("send", "receive_all")
        ),
        idempotent=(lambda it: commit(it, textbook.Participant(agrees=False)),),
    ),
    Row(
        textbook.Participant,
        arguments=tuple,
        observe=lambda it: commit(textbook.Coordinator(), it),
        calls=(("receive", lambda it: commit(textbook.Coordinator(), it)),),
        copies=("told",),
        results=("told", "committed"),
    ),
    Row(
        textbook.Experiment,
        arguments=experiment_arguments,
        observe=lambda it: (str(it), textbook.tabulate([it]), it.states, it.decided_at, list(it.trace)),
    ),
    record_row(textbook.PaxosMessage, lambda: textbook.PaxosMessage("accept", (1, 1), "tea")),
    record_row(textbook.LedgerBlock, ledger_block),
    record_row(textbook.LedgerProof, lambda: textbook.LedgerProof("entry", 1, b"data")),
]

ROWS = [*RING_ROWS, *BALANCE_ROWS, *TEXTBOOK_ROWS]

# The tests


def for_rows(is_chosen: Callable[[Row], object] = lambda _: True) -> Any:
    rows = [row for row in ROWS if not row.is_abstract and is_chosen(row)]
    return pytest.mark.parametrize("row", rows, ids=lambda row: row.cls.__name__)


@contextlib.contextmanager
def built(row: Row, cls: type | None = None) -> Iterator[Any]:
    """Yield a new object of the row's class, or of a subclass with the same parameters."""
    thing = (cls or row.cls)(*row.arguments(), **row.options)
    try:
        yield thing
    finally:
        row.close(thing)


def behavior(row: Row, *actions: Action) -> object:
    """Return what a new object does after these actions."""
    with built(row) as thing:
        for action in actions:
            action(thing)
        return row.observe(thing)


def objects(action: Action, thing: object) -> bool:
    """Run an action, and return whether it has warned or raised."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            action(thing)
        except (AttributeError, TypeError, coterie.CoterieError) as error:
            assert not isinstance(error, coterie.InternalError)  # noqa: PT017 - raising is optional
            return True
    return bool(caught)


def attributes(row: Row) -> dict[str, Any]:
    """Return the public attributes of a new object, without its methods."""
    with built(row) as thing:
        values = {name: getattr(thing, name) for name in dir(thing) if not name.startswith("_")}
        return {
            name: value for name, value in values.items() if getattr(value, "__self__", None) is not thing
        }


def other_than(value: Any) -> Any:
    if isinstance(value, bool):
        return not value
    if isinstance(value, (int, float)):
        return value + 1
    if isinstance(value, (list, set, dict)) and value:
        return type(value)()
    return "another value"


def test_every_class_has_a_row() -> None:
    things = [getattr(module, name) for module in MODULES for name in module.__all__]
    assert set(filter(inspect.isclass, things)) == {row.cls for row in ROWS}


@pytest.mark.parametrize("row", [row for row in ROWS if row.is_abstract], ids=lambda row: row.cls.__name__)
def test_a_base_class_says_that_it_is_one(row: Row) -> None:
    with pytest.raises(TypeError, match="base class"):
        row.cls(*row.arguments())


@for_rows()
def test_a_plain_subclass_behaves_like_its_base(row: Row) -> None:
    with built(row, type("Subclass", (row.cls,), {})) as thing:
        assert row.observe(thing) == behavior(row)


@for_rows(lambda row: row.has_init)
@pytest.mark.parametrize("labels", [(), ("a name",), ("a name", 3)])
def test_a_subclass_passes_other_arguments_to_its_base(row: Row, labels: tuple[Any, ...]) -> None:
    class Subclass(row.cls):
        def __init__(self, *labels: Any) -> None:
            self.set_before = labels
            super().__init__(*row.arguments(), **row.options)
            self.set_after = labels

    thing = Subclass(*labels)
    try:
        assert (row.observe(thing), thing.set_before, thing.set_after) == (behavior(row), labels, labels)
    finally:
        row.close(thing)


@for_rows(lambda row: row.calls)
def test_an_overridden_method_is_called(row: Row) -> None:
    def is_called_or_refused(name: str, action: Action) -> bool:
        calls = []

        def method(self: Any, *args: Any, **options: Any) -> Any:
            calls.append(args)
            return getattr(row.cls, name)(self, *args, **options)

        def initialize(self: Any, *args: Any, **options: Any) -> None:
            row.cls.__init__(self, *args, **options)

        methods = {name: method, "__init__": initialize} if row.has_init else {name: method}
        with built(row, type("Subclass", (row.cls,), methods)) as thing:
            return objects(action, thing) or bool(calls)

    assert not [(index, call[0]) for index, call in enumerate(row.calls) if not is_called_or_refused(*call)]


@for_rows()
def test_an_assigned_attribute_takes_effect(row: Row) -> None:
    present = attributes(row)
    assert set(row.assignments) <= set(present)
    ignored = []
    for name in present.keys() - set(row.results):
        for value in row.assignments.get(name, [other_than(present[name])]):
            with built(row) as thing:
                is_refused = objects(lambda it, name=name, value=value: setattr(it, name, value), thing)
                if not is_refused and row.observe(thing) == behavior(row):
                    ignored.append((name, value))
    assert not ignored


@for_rows()
def test_a_changed_container_takes_effect(row: Row) -> None:
    def change(container: Any) -> None:
        if container:
            container.clear()
        elif isinstance(container, Mapping):
            container["another key"] = 1
        else:
            (container.append if isinstance(container, list) else container.add)("another value")

    ignored = []
    for name, value in attributes(row).items():
        if isinstance(value, (list, set, frozenset, Mapping)):
            with built(row) as thing:
                is_refused = objects(change, getattr(thing, name))
                has_effect = row.observe(thing) != behavior(row)
                if name in row.copies:
                    assert not has_effect, name
                elif not (is_refused or has_effect):
                    ignored.append(name)
    assert not ignored


@for_rows(lambda row: row.repeats or row.idempotent)
def test_a_second_call_takes_effect(row: Row) -> None:
    for index, action in enumerate(row.repeats):
        with built(row) as thing:
            results = []

            def call(it: Any, action: Action = action, results: list[object] = results) -> None:
                results.append(action(it))

            is_refused = objects(call, thing) or objects(call, thing)
            assert is_refused or results[0] != results[1] or row.observe(thing) != behavior(row, action), (
                index
            )
    for index, action in enumerate(row.idempotent):
        assert behavior(row, action, action) == behavior(row, action), index


@for_rows()
@pytest.mark.parametrize(
    "duplicate",
    [copy.copy, copy.deepcopy, lambda thing: pickle.loads(pickle.dumps(thing))],
    ids=["copy", "deepcopy", "pickle"],
)
def test_a_copy_behaves_like_the_original(
    row: Row, duplicate: Action, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A copy of a balancer starts at a random turn. Keep the first turn, so that the picks can be compared.
    monkeypatch.setattr(balance.Balancer, "_restart", lambda _: None)
    subclass = type("PickledSubclass", (row.cls,), {"__module__": __name__})
    monkeypatch.setitem(globals(), subclass.__name__, subclass)
    for cls in (row.cls, subclass):
        with built(row, cls) as thing:
            if not row.is_copyable:
                # A shallow copy of a group shares its members.
                if duplicate is not copy.copy or row.cls.__module__ != textbook.__name__:
                    with pytest.raises(TypeError):
                        duplicate(thing)
                continue
            has_own = cls is subclass and row.has_init
            if has_own:
                thing.own_data = [1]
            twin = duplicate(thing)
            assert (type(twin), row.observe(twin)) == (cls, behavior(row))
            assert not has_own or twin.own_data == [1]
