"""The simulated clients of a replicated store."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from coterie._base.durations import store_in_seconds
from coterie._base.types import check_int
from coterie.exceptions import ConfigError

_OPERATIONS = frozenset(
    {"put", "get", "lease_get", "stale_get", "compare_and_swap", "append", "delete", "session"}
)


@dataclass(frozen=True, slots=True)
class Clients:
    """Clients of a replicated store, whose answers are checked.

    The members run the store of a real :class:`coterie.Cluster`. Client sessions make most commands exactly-once,
    even if a client retries them. The simulation checks that no acknowledged write is lost or applied twice, that reads
    are linearizable, that refused operations have no effect, and all invariants of Raft.

    Attributes
    ----------
    count : int, default 3
        The number of clients. Each has one operation in progress.
    rate : float, default 100.0
        The number of operations that all clients together begin per second, if operations take no time.
    operations : collection of str, default ("put", "get")
        The kinds of operations, which are equally frequent: "put", "get", "lease_get", "stale_get",
        "compare_and_swap", "append" (reads the value, and then sets a longer one if it has not changed), "delete",
        "session" (clients open and close sessions, and send most commands within them). Two more kinds simulate an
        operator during the first 50 seconds:
        "transfer" moves the leadership, and "change" demotes, removes and promotes members.
    keys : int, default 10
        The number of keys.
    timeout : float, default 0.5
        The deadline of each request, in seconds. After it the outcome of the operation is unknown.

    Examples
    --------
    >>> from coterie import raft, sim
    >>> world = sim.World(raft.Node, members=3, seed=7, clients=sim.Clients(count=2, rate=50))
    >>> world.run(seconds=10)
    >>> world.check()
    >>> world.statistics["answers"] > 300
    True
    """

    count: int = 3
    rate: float = 100.0
    operations: Collection[str] = ("put", "get")
    keys: int = 10
    timeout: float = 0.5

    def __post_init__(self) -> None:
        store_in_seconds(self, "timeout")
        if isinstance(self.operations, str) or not all(isinstance(name, str) for name in self.operations):
            raise ConfigError("operations must be a collection of names, such as {'put', 'get'}")
        if unknown := set(self.operations) - _OPERATIONS - {"transfer", "change"}:
            raise ConfigError(f"operations: there is no {min(unknown)!r}; there are {sorted(_OPERATIONS)}")
        if not _OPERATIONS & set(self.operations):
            raise ConfigError("operations: there must be at least one that clients send, such as put or get")
        for name, most in (("count", 10_000), ("keys", 1 << 32)):
            check_int(name, getattr(self, name), 1, most)
        for name in ("rate", "timeout"):
            number = getattr(self, name)
            if not (isinstance(number, float | int) and 0 < number <= 1e6):
                raise ConfigError(f"{name} is {number!r}; it must be a positive number up to a million")


def core_arguments(clients: Clients) -> tuple[int, float, list[str], int, float, tuple[bool, bool]]:
    """Return the settings of clients as the compiled simulation takes them."""
    kinds = set(clients.operations)
    orders = ("transfer" in kinds, "change" in kinds)
    # Sort the operations, because the order of a set of strings differs between processes, which would change the run.
    return clients.count, clients.rate, sorted(kinds & _OPERATIONS), clients.keys, clients.timeout, orders
