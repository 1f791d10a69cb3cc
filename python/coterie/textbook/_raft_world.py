"""The simulation in which the members of a `Raft` run."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from numbers import Integral
from typing import Any

from coterie import sim
from coterie.exceptions import ConfigError
from coterie.raft import Node, records, requests
from coterie.sim._world import script_of


class MemberId(int):
    """A number that is known to be a member's id, and not the name of a node."""

    __slots__ = ()


class RaftWorld(sim.World):
    """A simulation whose members stand for nodes. A fault refuses a number that names one member and is another's id."""

    names: Sequence[object] = ()

    @property
    def leader(self) -> int | None:
        """The id of the leader with the highest term; None if there is none."""
        leader = super().leader
        return None if leader is None else MemberId(leader)

    def partition(self, side: Iterable[int], other: Iterable[int] | None = None) -> None:
        """Cut the connections between two groups of members until :meth:`heal`."""
        super().partition(
            map(self._unambiguous, side), None if other is None else map(self._unambiguous, other)
        )

    def _control(self, verb: str, node: int) -> None:
        super()._control(verb, self._unambiguous(node))

    def _unambiguous(self, number: int) -> int:
        ids = [id for id, name in enumerate(self.names, 1) if isinstance(name, Integral) and name == number]
        if ids and number not in ids and not isinstance(number, MemberId):
            raise ConfigError(
                f"{number} is ambiguous, because the node {number} has the id {ids[0]} in this simulation: "
                "call the Raft's own partition, crash or restart, or number the nodes from 1"
            )
        return number

    def grown(self, names: Sequence[object]) -> RaftWorld:
        """Return a simulation for more nodes, in which these members restart from their disks."""
        script = script_of(self)
        leader = self.leader
        down = [MemberId(id) for id, status in self.nodes.items() if status is None]
        for id in down:
            self.restart(id)  # only a running member shows its disk
        faults = [
            replace(fault, start=start, length=fault.start + fault.length - self.now - start)
            for fault in self.faults
            if fault.start + fault.length > self.now
            and ((start := max(fault.start - self.now, 0.0)) or not isinstance(fault, sim.Crash))
        ]
        settings: dict[str, Any] = {**script.settings, "members": len(names)}
        world = RaftWorld(Node, **settings, faults=faults, record=True)
        world.names = names
        world._store([self._disk(id) for id in self.nodes])
        for id in down:
            world.crash(id)
        for invariant in script.invariants:
            world.invariant(invariant.name, invariant.holds, every=invariant.every)
        if leader is not None:
            world.request(leader, requests.Campaign())
        return world

    def _disk(self, id: int) -> list[records.Record]:
        status = self.nodes[id]
        state = [records.Identity(0, id), records.HardState(status.term, status.vote)]
        return [*state, records.Append(log)] if (log := self.log(id)) else []
