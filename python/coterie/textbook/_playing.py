"""Players for the textbook: of a protocol with your own actions and faults, and of what a class has done."""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, Literal, NamedTuple, TypeVar, cast, overload

from coterie._base.durations import in_seconds
from coterie._base.types import check_int
from coterie._coterie import textbook_trace
from coterie.exceptions import ConfigError, UnknownNodeError
from coterie.raft import Node, requests
from coterie.sim import Fault, Faults, Player, Trace, World
from coterie.sim._faults import seed_of
from coterie.sim._player import live as _live
from coterie.sim._player.members import WorldNarrator
from coterie.sim._player.narrator import Narrator
from coterie.sim._player.player import MEMBERS_MAX
from coterie.sim._player.reading import events_of
from coterie.sim._player.recording import PlayerEvent
from coterie.sim._shrink import source
from coterie.textbook import _narrators
from coterie.textbook._experiments import Experiment, tabulate

__all__ = ["Experiment", "play", "tabulate"]

_T = TypeVar("_T")
_Action = tuple[float, str, int] | tuple[float, str, int, object]
_Name = Literal[
    "paxos", "raft", "commit", "three-phase commit", "gossip", "election", "primary-backup", "ledger"
]

#: How many calls of an object its player shows.
CALLS_MAX = 200
# The longest run of `play`, in simulated seconds. The run cannot be interrupted.
_SECONDS_MAX = 60


class _Protocol(NamedTuple):
    narrator: Callable[[Sequence[str]], Narrator]
    nodes: int
    actions: list[_Action]
    #: The verbs besides "crash" and "restart", each with the label of its button.
    verbs: dict[str, str]
    #: The facts on which the nodes agree after a decision. The first one is the decision.
    agreed: tuple[str, ...]


_COMMIT = _Protocol(_narrators.CommitNarrator, 3, [(0.001, "request", 1)], {"request": "Commit"}, ("state",))
_PROTOCOLS = {
    "paxos": _Protocol(
        _narrators.PaxosNarrator, 3, [(0.001, "request", 1, "blue")], {"request": "Propose"}, ("chosen",)
    ),
    "raft": _Protocol(
        lambda names: WorldNarrator(names, {}),
        3,
        [(0.5, "request", 1, "blue")],
        {"request": "Append"},
        ("entry",),
    ),
    "commit": _COMMIT,
    "three-phase commit": _COMMIT,
    "gossip": _Protocol(
        _narrators.GossipNarrator,
        6,
        [(0.001, "request", 1, "blue")],
        {"request": "Write"},
        ("value", "version"),
    ),
    "election": _Protocol(_narrators.ElectionNarrator, 3, [], {"request": "Set weight"}, ("leader", "term")),
    "primary-backup": _Protocol(
        _narrators.ReplicationNarrator,
        3,
        [(0.001, "promote", 1), (0.01, "request", 1, "blue")],
        {"request": "Write", "promote": "Promote"},
        ("value",),
    ),
    "ledger": _Protocol(
        _narrators.LedgerNarrator,
        4,
        [(0.001, "request", 1, "blue")],
        {"request": "Append", "lie": "Lie"},
        ("entry",),
    ),
}


@overload
def play(
    protocol: _Name,
    *,
    nodes: int | None = None,
    seed: int = 0,
    actions: Iterable[_Action] | None = None,
    faults: Iterable[Fault] = (),
    seconds: float | timedelta = 2.0,
    live: Literal[False] = False,
) -> Experiment: ...
@overload
def play(
    protocol: _Name,
    *,
    nodes: int | None = None,
    seed: int = 0,
    actions: Iterable[_Action] | None = None,
    faults: Iterable[Fault] = (),
    seconds: float | timedelta = 2.0,
    live: Literal[True],
) -> Any: ...
def play(
    protocol: _Name,
    *,
    nodes: int | None = None,
    seed: int = 0,
    actions: Iterable[_Action] | None = None,
    faults: Iterable[Fault] = (),
    seconds: float | timedelta = 2.0,
    live: bool = False,
) -> Any:
    """Simulate a protocol with your own requests and faults, and animate and measure it.

    Each message takes a millisecond, and each write to a disk a tenth of that.

    Parameters
    ----------
    protocol : {"paxos", "raft", "commit", "three-phase commit", "gossip", "election", "primary-backup", "ledger"}
        The protocol. "commit" is two-phase commit; in both kinds of commit, node 1 is the coordinator. In the election,
        each node's weight is its number at first.
    nodes : int, optional
        The number of nodes, from 2 to 32; by default 3, 4 for a ledger, and 6 for gossip.
    seed : int, default 0
        The seed of the run.
    actions : iterable of tuple, optional
        What you do to the nodes, which count from 1: ``(seconds, verb, node)`` with the verb "crash", "restart",
        "promote" (makes the node the primary) or "lie" (in a ledger); or ``(seconds, "request", node, value)``. A
        request proposes, writes or appends ``str(value)``, which must not be empty, or sets the node's weight. A
        request to commit needs no value. By default node 1 gets one request, except in the election. In
        primary-backup, it is promoted first; your own actions must promote a node, too. In Raft, a request goes to the
        leader that the node knows, and is refused if there is none; the default request comes at 0.5 s.
    faults : iterable of coterie.sim.Fault, optional
        Partitions, lost messages and other faults.
    seconds : float or timedelta, default 2.0
        The length of the run in simulated seconds, up to 60.
    live : bool, default False
        Whether clicks add actions and faults, as in :meth:`coterie.sim.World.play`.

    Returns
    -------
    Experiment or widget
        The player, with the run's messages, decision and final states. A notebook displays it, ``print`` lists its key
        events, and ``save`` writes it as a page.

    Raises
    ------
    ConfigError
        There is no such protocol, or a setting or an action is invalid.
    UnknownNodeError
        An action names a node that does not exist.

    Examples
    --------
    Two-phase commit blocks if the coordinator crashes after it has asked for the votes:

    >>> from coterie import textbook
    >>> player = textbook.play("commit", actions=[(0.001, "request", 1), (0.002, "crash", 1)])
    >>> player.decision, player.states["n2"]["state"]
    (None, 'blocked')
    """
    if protocol not in _PROTOCOLS:
        raise ConfigError(f"protocol is {protocol!r}; it must be one of {', '.join(map(repr, _PROTOCOLS))}")
    definition = _PROTOCOLS[protocol]
    count = definition.nodes if nodes is None else nodes
    check_int("nodes", count, 2, MEMBERS_MAX)
    chosen_actions = definition.actions if actions is None else actions
    calls = sorted((_call(action, protocol, count) for action in chosen_actions), key=lambda call: call[0])
    plan = _live.LivePlan(Faults(faults), tuple(calls), in_seconds(seconds))
    run = functools.partial(_run, protocol, count, seed_of(seed))
    if not live:
        return run(plan)[0]
    example = "9" if protocol == "election" else "green"
    return _live.widget(_live.Session(plan, run, lambda _, text: text), 0.0, definition.verbs, example)


def _call(action: _Action, protocol: str, nodes: int) -> _live.TimedCall:
    """Check an action, and return it as a call."""
    verbs = ["crash", "restart", *_PROTOCOLS[protocol].verbs]
    match action:
        case (int() | float() as at, str(verb), int(node), *value) if 0 <= at < math.inf and verb in verbs:
            takes_value = verb == "request" and _PROTOCOLS[protocol] is not _COMMIT
            if len(value) != takes_value:
                raise ConfigError(f"the action {action!r} must have {'one' if takes_value else 'no'} value")
            if value and not str(value[0]):  # the protocols store "no value" this way
                raise ConfigError(f"the action {action!r} has an empty value; give it at least one character")
            if not 1 <= node <= nodes:
                raise UnknownNodeError(f"there is no node {node}; they count from 1 to {nodes}", node=node)
            return at, verb, (node, *value)
    raise ConfigError(
        f"{action!r} is not an action: write (seconds, verb, node) with one of {', '.join(verbs)}"
    )


def _run(protocol: str, nodes: int, seed: int, plan: _live.LivePlan) -> tuple[Experiment, str]:
    """Simulate a plan. Return its player, and code that replays it."""
    if not (isinstance(plan.seconds, int | float) and 0 < plan.seconds <= _SECONDS_MAX):
        raise ConfigError(f"seconds is {plan.seconds!r}; it must be above 0 and at most {_SECONDS_MAX}")
    # A click on "Commit" comes with the typed value, which a commit does not take.
    length = 1 if _PROTOCOLS[protocol] is _COMMIT else 2
    actions: list[Any] = [(at, verb, *arguments[:length]) for at, verb, arguments in plan.calls]
    script = [(at, verb, node, "".join(map(str, value))) for at, verb, node, *value in actions]
    for at, verb, _, value in script:
        if at > plan.seconds:
            raise ConfigError(
                f"an action is at {at} s, but the run ends at {plan.seconds} s; raise `seconds`"
            )
        if (
            protocol == "election"
            and verb == "request"
            and not (value.isascii() and value.isdigit() and len(value) < 19)
        ):
            raise ConfigError(f"the weight is {value!r}; it must be a whole number from 0 to 10**18 - 1")
    trace: Any = (
        _raft_trace(nodes, seed, plan, script)
        if protocol == "raft"
        else textbook_trace(protocol, nodes, seed, (tuple(plan.faults), script, plan.seconds))
    )
    names = [f"n{node}" for node in range(1, nodes + 1)]
    events = events_of(trace, _PROTOCOLS[protocol].narrator(names), plan.seconds)
    _mark_liars(events, [(at, names[node - 1]) for at, verb, node, _ in script if verb == "lie"])
    settings = [repr(protocol), f"nodes={nodes}", f"seed={seed}", f"actions={actions!r}"]
    settings += [f"faults={source(plan.faults)}", f"seconds={plan.seconds!r}"]
    code = "".join(
        ["from coterie import sim, textbook\n\ntextbook.play(\n", *(f"    {it},\n" for it in settings), ")"]
    )
    asked = [at for at, verb, _, _ in script if verb == "request"]
    return Experiment(protocol, seed, trace, events, _PROTOCOLS[protocol].agreed, asked), code


def _raft_trace(
    nodes: int, seed: int, plan: _live.LivePlan, script: Iterable[tuple[float, str, int, str]]
) -> Trace:
    """Run Raft on the network and the disks that the other protocols get."""
    world = World(
        Node, members=nodes, seed=seed, faults=plan.faults, record=True, latency=(1e-3, 0), sync=(1e-4, 0)
    )
    for at, verb, node, value in script:
        world.run(max(at - world.now, 0))
        if verb == "request":
            status = world.nodes.get(node)
            world.request((status and status.leader) or node, requests.Propose((value.encode(),)))
        else:
            getattr(world, verb)(node)
    world.run(max(plan.seconds - world.now, 0))
    return world.trace


class Playable:
    """An object that a notebook displays as a player."""

    #: Whether the displayed player opens at the present state, and not at the beginning.
    _opens_at_end = False

    def play(self) -> Player:
        """Animate what this object has done."""
        raise NotImplementedError

    def _repr_html_(self) -> str | None:
        try:
            return self.play()._html(opens_at_end=self._opens_at_end)  # noqa: SLF001 - no public API
        except ConfigError:  # too many nodes; the notebook shows the `repr` instead
            return None


class _Replayable:
    """Passes calls on to a compiled group, and notes the first ones that change it.

    A group is deterministic, so these calls give the same run in a second group, which is recorded. Until then, the
    slow recording costs nothing.
    """

    def __init__(self, kind: Callable[..., object], arguments: tuple[object, ...]) -> None:
        self.recorded = functools.partial(kind, *arguments, record=True)
        self.calls: list[tuple[str, tuple[Any, ...]]] = []
        self._group = kind(*arguments)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._group, name)
        if name not in {"crash", "restart", "propose", "append", "lie", "begin", "write", "elect"}:
            return method

        def noted(*arguments: object) -> Any:
            result = method(*arguments)
            if len(self.calls) <= CALLS_MAX:
                self.calls.append((name, arguments))
            return result

        return noted


def replayable(kind: Callable[..., _T], *arguments: object) -> _T:
    """Create a compiled group that :func:`replay` can show."""
    return cast("_T", _Replayable(kind, arguments))


def replay(group: object, narrator: Narrator) -> Player:
    """Return the player of a group that :func:`replayable` has created."""
    replayable = cast("_Replayable", group)
    recorded: Any = replayable.recorded()
    lies = []
    for name, arguments in replayable.calls[:CALLS_MAX]:
        getattr(recorded, name)(*arguments)
        if name == "lie":
            lies.append((recorded.trace()[-1].at, narrator.names[arguments[0]]))
    trace = recorded.trace()
    events = events_of(trace, narrator, trace[-1].at)
    _mark_liars(events, lies)
    if len(replayable.calls) > CALLS_MAX:
        events[-1].sentence = f"The recording ends: only the first {CALLS_MAX} operations are shown."
    return Player(narrator.names.values(), events)


def _mark_liars(events: list[PlayerEvent], lies: Iterable[tuple[float, str]]) -> None:
    """Show members as liars from these times on. The trace has a crash and a restart at such a time."""
    for at, name in lies:
        later = [event for event in events if event.at >= round(at, 9) and name in event.states]
        restart = next((event for event in later if event.sentence.startswith(f"{name} restarts")), None)
        if restart is not None and restart.at == round(at, 9):
            restart.sentence = f"{name} begins to lie."
            later = later[later.index(restart) :]
            events[:] = [it for it in events if (it.at, it.sentence) != (restart.at, f"{name} crashes.")]
        for event in later:
            event.states[name] = replace(event.states[name], role="liar", color=6, log=None)


def names_of(nodes: Iterable[object]) -> list[str]:
    """Return a short name for each node. Nodes without a name of their own are named by their positions."""
    names = []
    for position, node in enumerate(nodes, 1):
        aliases = (node, getattr(node, "name", None), getattr(node, "id", None))
        names.append(
            next((str(it) for it in aliases if isinstance(it, str | int) and it != ""), f"n{position}")
        )
    counts = Counter(names)
    return [name if counts[name] == 1 else f"{name}#{position}" for position, name in enumerate(names, 1)]


def by_number(texts: Callable[[int], str]) -> Callable[[bytes], str]:
    """Return a function that shows a value for which a compiled group has only a number."""
    return lambda value: texts(int.from_bytes(value, "little"))
