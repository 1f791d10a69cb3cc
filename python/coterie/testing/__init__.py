"""Run a pytest test in many simulations, and report the cause of a failure.

The package contains a pytest plugin, which pytest finds by itself. It loads the compiled module only when a
test needs it.

- :func:`actors` tests an application that uses clients, and :func:`worlds` tests a protocol. Both run a test once for
  each of many seeds. The first simulation that fails is shrunk to a shorter
  run with fewer faults that still fails in the same way. The report contains the seed, the step, the last
  events, and a line of code that replays this run with its faults. The trace and a picture are saved.
- ``--coterie-seed N`` runs only the simulation of this seed, ``--coterie-seeds N`` sets the number of simulations,
  ``--coterie-shrink SECONDS`` limits the time for shrinking, and ``--coterie-artefacts DIRECTORY`` is where
  failures are saved.
- The fixture ``coterie_world`` creates simulations in a test without :func:`worlds`, and ``coterie_seed`` is the
  value of ``--coterie-seed``.
- The fixture ``coterie_cluster`` is a real :class:`coterie.Cluster` of three processes, new for each test.

Examples
--------
>>> import coterie.testing
>>> @coterie.testing.worlds(seeds=20, members=3)
... def test_leaders_are_found(world):
...     world.run(60)
...     assert world.run_until(lambda world: world.leader, seconds=10)
>>> test_leaders_are_found()
"""

from typing import TYPE_CHECKING

from coterie._base.exports import import_on_use as _import_on_use

if TYPE_CHECKING:
    from coterie.testing._actors.search import actors
    from coterie.testing._actors.simulator.plans import ActorFault
    from coterie.testing._actors.world import Actor, ActorWorld
    from coterie.testing._runner import replay
    from coterie.testing._worlds import worlds

__all__ = ["Actor", "ActorFault", "ActorWorld", "actors", "replay", "worlds"]

# pytest imports this package for its plugin at every start, so the simulators are imported lazily.
__getattr__ = _import_on_use(
    __name__,
    {
        "Actor": "coterie.testing._actors.world",
        "ActorFault": "coterie.testing._actors.simulator.plans",
        "ActorWorld": "coterie.testing._actors.world",
        "actors": "coterie.testing._actors.search",
        "replay": "coterie.testing._runner",
        "worlds": "coterie.testing._worlds",
    },
)


def __dir__() -> list[str]:
    return sorted(__all__)
