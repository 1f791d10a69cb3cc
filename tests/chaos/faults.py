"""Faults of processes, clocks, networks and disks. Each is a context, and everything works again when it ends."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

from coterie.client import Client, MemberInfo
from coterie.exceptions import CoterieError
from machines import EndedError, Group, Machine
from proxy import CLIENT, Link

# How long a change of the members may take, on a machine that is busy.
CHANGE_TIMEOUT = 60.0
# The size of the disk (a tmpfs) that one member gets if it can be mounted: enough for journal and snapshots.
DISK_BYTES = 256 << 20


# Faults that must happen alone. To replace a member, a majority must be healthy, and a client must reach the
# leader. A member notices a full disk only when it writes, which it does not do while the leader cannot reach
# it.
_ALONE = ("replace", "full disk")


class Faults:
    """Draws faults from a seed, one or two at a time, and counts them."""

    def __init__(self, group: Group, seed: int, *, small_disk: str | None, only: str = "") -> None:
        self._group, self._random = group, random.Random(seed)
        self._small_disk = small_disk
        self._free: set[str] = set()
        self._deck: list[str] = []
        self.counts: Counter[str] = Counter()
        self.under_way: list[tuple[float, float, str]] = []
        self.kinds: dict[str, Callable[[], contextlib.AbstractContextManager[float]]] = {
            "kill": self.kill,
            "kill the leader": self.kill_the_leader,
            "kill all": self.kill_all,
            "pause": self.pause,
            "end in order": self.end_in_order,
            "fork, then kill": self.fork,
            "transfer": self.transfer,
            "wrong clock": self.wrong_clock,
            "isolate": self.isolate,
            "split": self.split,
            "one way": self.one_way,
            "reset": self.reset,
            "delay": self.delay,
            "dribble": self.dribble,
            "slow lines": self.slow_lines,
            "cut clients off": self.cut_clients_off,
            "full disk": self.fill_the_disk,
            "replace": self.replace,
        }
        if small_disk is None:
            del self.kinds["full disk"]
        if only:
            self.kinds = {name: self.kinds[name] for name in only.split(";")}

    def round(self) -> list[str]:
        """Inject one or two faults at once, wait until they are over, and return their names."""
        self._free = {machine.name for machine in self._group.members}
        names = [self._draw() for _ in range(self._random.choice([1, 1, 2]))]
        if alone := next((name for name in names if name in _ALONE), None):
            self._deck += [name for name in names if name != alone]
            names = [alone]
        begun = time.monotonic()
        with ExitStack() as stack:
            # Faults that take a member out of service need a free member, and do nothing if there is none.
            hold = max(stack.enter_context(self.kinds[name]()) for name in names)
            time.sleep(hold)
        self.counts.update(names)
        self.under_way.append((begun, time.monotonic(), " and ".join(names)))
        return names

    def _draw(self) -> str:
        """Draw a kind of fault; each kind comes once before any comes twice."""
        if not self._deck:
            self._deck = list(self.kinds)
            self._random.shuffle(self._deck)
        return self._deck.pop()

    def _victims(self, most: int, *, leader: float = 0.5) -> list[Machine]:
        """Take some members that no other fault has, with this probability the leader among them."""
        most = min(most, self._minority)
        count = self._random.randint(1, most) if most else 0
        free = [machine for machine in self._group.members if machine.name in self._free]
        self._random.shuffle(free)
        if self._random.random() < leader and (current := self._group.leader()) in free:
            free.remove(current)
            free.insert(0, current)
        victims = free[:count]
        self._free -= {machine.name for machine in victims}
        return victims

    @property
    def _minority(self) -> int:
        """How many free members may still be taken so that the rest acknowledges writes."""
        taken = len(self._group.members) - len(self._free)
        return max(0, (len(self._group.members) - 1) // 2 - taken)

    def _others(self, machines: list[Machine]) -> list[Machine]:
        return [machine for machine in self._group.members if machine not in machines]

    # Processes

    @contextlib.contextmanager
    def kill(self) -> Iterator[float]:
        victims = self._victims(self._minority)
        for machine in victims:
            machine.kill()
        yield self._random.uniform(0, 1.5)
        _start(victims)

    @contextlib.contextmanager
    def kill_the_leader(self) -> Iterator[float]:
        victims = self._victims(1, leader=1.0)
        for machine in victims:
            machine.kill()
        yield self._random.uniform(0, 1.0)
        _start(victims)

    @contextlib.contextmanager
    def kill_all(self) -> Iterator[float]:
        victims = [machine for machine in self._group.members if machine.name in self._free]
        self._free.clear()
        for machine in victims:
            machine.kill()
        yield self._random.uniform(0, 0.3)
        self._random.shuffle(victims)
        _start(victims)

    @contextlib.contextmanager
    def pause(self) -> Iterator[float]:
        """Pause members for longer than the time to live of locks."""
        victims = self._victims(self._minority)
        for machine in victims:
            machine.pause()
        yield self._group.plan.ttl * self._random.uniform(1.2, 2)
        for machine in victims:
            machine.resume()

    @contextlib.contextmanager
    def end_in_order(self) -> Iterator[float]:
        victims = self._victims(self._minority)
        for machine in victims:
            machine.end()
        yield self._random.uniform(0, 1.0)
        _start(victims)

    @contextlib.contextmanager
    def fork(self) -> Iterator[float]:
        """Kill a member whose forked child lives on, and must hold neither its sockets nor its folder."""
        victims = self._victims(1)
        for machine in victims:
            machine.fork()
        time.sleep(self._random.uniform(0, 0.3))
        for machine in victims:
            machine.kill()
        yield self._random.uniform(0, 0.5)
        _start(victims)

    @contextlib.contextmanager
    def transfer(self) -> Iterator[float]:
        leader = self._group.leader()
        if leader is not None and leader.name in self._free:
            other = self._random.choice(self._others([leader]))
            with contextlib.suppress(TimeoutError):
                leader.ask(f"transfer {other.name}")
        yield 0.1

    @contextlib.contextmanager
    def wrong_clock(self) -> Iterator[float]:
        """Set a member's wall clock wrong, and let that member lead."""
        leader = self._group.leader()
        can_transfer = leader is not None and leader.name in self._free
        victims = self._victims(1)
        for machine in victims:
            machine.clock_file.write_text(str(self._random.choice([-7200, -5, 5, 7200])))
            if leader is not None and can_transfer and leader is not machine:
                with contextlib.suppress(TimeoutError):
                    leader.ask(f"transfer {machine.name}")
        yield self._random.uniform(0.5, 2.0)
        for machine in victims:
            machine.clock_file.unlink()

    # The network

    @contextlib.contextmanager
    def isolate(self) -> Iterator[float]:
        """Cut some members off from all others, and from clients."""
        victims = self._victims(self._minority)
        names, others = _names(victims), [*_names(self._others(victims)), CLIENT]
        with self._group.proxy.links(_both(names, others), Link(cut=True)):
            yield self._random.uniform(0.3, 2.5)

    @contextlib.contextmanager
    def split(self) -> Iterator[float]:
        """Cut the members into two groups; clients reach both."""
        victims = self._victims(self._minority)
        with self._group.proxy.links(_both(_names(victims), _names(self._others(victims))), Link(cut=True)):
            yield self._random.uniform(0.3, 2.5)

    @contextlib.contextmanager
    def one_way(self) -> Iterator[float]:
        """Cut the links between one member and some others, in one direction only."""
        [victim] = self._victims(1) or [self._group.members[0]]
        others = self._others([victim])
        some = self._random.sample(others, self._random.randint(1, len(others)))
        pairs = [(victim.name, other.name) for other in some]
        if self._random.random() < 0.5:
            pairs = [(there, here) for here, there in pairs]
        with self._group.proxy.links(pairs, Link(cut=True)):
            yield self._random.uniform(0.3, 2.5)

    @contextlib.contextmanager
    def reset(self) -> Iterator[float]:
        """Reset all connections of one member, or of all members."""
        name = self._random.choice([*_names(self._group.members), None])
        for _ in range(self._random.randint(1, 5)):
            self._group.proxy.reset(lambda one, two: name is None or name in {one, two})
            time.sleep(self._random.uniform(0, 0.2))
        yield 0.0

    @contextlib.contextmanager
    def delay(self) -> Iterator[float]:
        names = _names(self._random.sample(self._group.members, 2))
        everybody = [*_names(self._group.members), CLIENT]
        link = Link(delay=self._random.choice([0.005, 0.03, 0.15]))
        with self._group.proxy.links(_both(names, everybody), link):
            yield self._random.uniform(0.5, 2.0)

    @contextlib.contextmanager
    def dribble(self) -> Iterator[float]:
        """Let data arrive in small pieces."""
        names = _names(self._random.sample(self._group.members, 3))
        everybody = [*_names(self._group.members), CLIENT]
        with self._group.proxy.links(_both(names, everybody), Link(dribbles=True)):
            yield self._random.uniform(0.5, 2.0)

    @contextlib.contextmanager
    def slow_lines(self) -> Iterator[float]:
        """Let all connections carry 1 MB/s, while a client puts a value of 1.5 MB."""

        def put() -> None:
            # Another fault may cost the value its time. The next write shows whether the cluster goes on.
            with contextlib.suppress(CoterieError), self._group.connect() as client:
                client.kv["large"] = os.urandom(1_500_000)

        everybody = [*_names(self._group.members), CLIENT]
        putting = threading.Thread(target=put)
        with self._group.proxy.links(list(itertools.permutations(everybody, 2)), Link(rate=1_000_000)):
            putting.start()
            yield self._random.uniform(0.5, 4.0)
            putting.join()

    @contextlib.contextmanager
    def cut_clients_off(self) -> Iterator[float]:
        """Cut clients off from some members silently, or reset all their connections again and again."""
        if self._random.random() < 0.5:
            some = _names(self._random.sample(self._group.members, self._random.randint(1, 4)))
            with self._group.proxy.links(_both([CLIENT], some), Link(cut=True)):
                yield self._random.uniform(0.3, 2.0)
        else:
            for _ in range(self._random.randint(2, 8)):
                self._group.proxy.reset(lambda one, _: one == CLIENT)
                time.sleep(self._random.uniform(0, 0.15))
            yield 0.0

    # Disks

    @contextlib.contextmanager
    def fill_the_disk(self) -> Iterator[float]:
        """Fill a member's disk. It must stop with `StorageError`, and start again when there is room."""
        machine = next(each for each in self._group.members if each.name == self._small_disk)
        if machine.name not in self._free or not self._minority:
            yield 0.0
            return
        self._free.discard(machine.name)
        ballast = machine.directory / "ballast"
        _fill(ballast)
        try:
            # The member notices when its journal needs another file, which takes longer if it writes little.
            name, complaint = machine.wait_until_failed(90)
            if name != "StorageError" or "free disk space" not in complaint:
                raise EndedError(f"a full disk ended {machine.name} with {name}: {complaint}")
            yield self._random.uniform(0, 1.0)
        finally:
            ballast.unlink()
        _start([machine])

    # Members

    @contextlib.contextmanager
    def replace(self) -> Iterator[float]:
        """Kill a member for good, remove it from the cluster, and add it again with an empty folder."""
        victims = self._victims(1, leader=0.3)
        for machine in victims:
            machine.kill()
            with self._group.connect() as client:
                _remove(client, machine)
        yield self._random.uniform(0, 0.5)
        for machine in victims:
            machine.wipe()
            machine.start()
            with self._group.connect() as client:
                _add(client, machine, self._group.address(machine))


def _listed(client: Client, machine: Machine) -> list[MemberInfo]:
    """Return the members with a machine's name."""
    # The list is that of the client's member, which may lag. A linearizable read makes it catch up.
    client.kv.get("any key")
    return [member for member in client.members if member.name == machine.name]


def _remove(client: Client, machine: Machine) -> None:
    _change(machine, lambda: client.members.remove(machine.name), lambda: not _listed(client, machine))


def _add(client: Client, machine: Machine, address: str) -> None:
    def is_there(*, votes: bool = False) -> bool:
        return any(not votes or member.vote is not None for member in _listed(client, machine))

    _change(machine, lambda: client.members.add(machine.name, address), is_there)
    _change(machine, lambda: client.members.promote(machine.name), lambda: is_there(votes=True))
    machine.wait_until_up()


def _change(machine: Machine, change: Callable[[], None], is_done: Callable[[], bool]) -> None:
    """Change the members. If a leader is lost, the outcome may be unknown, so `is_done` looks for it first.

    A member that has not heard of a removal yet refuses a new member with the same name. The refused member
    ends, and is started again.
    """
    until = time.monotonic() + CHANGE_TIMEOUT
    while True:
        try:
            if not is_done():
                change()
        except CoterieError as error:
            if time.monotonic() > until:
                error.add_note(f"{machine.name} could not be replaced")
                raise
        else:
            return
        if machine.failed:
            machine.wait_until_failed(CHANGE_TIMEOUT)
            machine.start()
        time.sleep(0.1)


def _start(machines: list[Machine]) -> None:
    for machine in machines:
        machine.start()
    for machine in machines:
        machine.wait_until_up()


def _names(machines: list[Machine]) -> list[str]:
    return [machine.name for machine in machines]


def _both(some: list[str], others: list[str]) -> list[tuple[str, str]]:
    pairs = [(one, two) for one in some for two in others if one != two]
    return [*pairs, *((two, one) for one, two in pairs)]


def _fill(ballast: Path) -> None:
    """Fill the disk on which this file is."""
    with ballast.open("wb", buffering=0) as file:
        for size in (1 << 20, 1 << 12):
            with contextlib.suppress(OSError):
                while True:
                    file.write(bytes(size))


@contextlib.contextmanager
def small_disk(directory: Path) -> Iterator[str]:
    """Mount a small disk at a folder. Yields the reason if that is impossible, and else an empty text."""
    directory.mkdir(mode=0o700)
    if os.geteuid() != 0:
        yield "only root can mount a small disk"
        return
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "none", str(directory)],
        capture_output=True,
        text=True,
        check=False,
    )
    if mounted.returncode:
        yield f"no small disk can be mounted here: {mounted.stderr.strip()}"
        return
    try:
        yield ""
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)
