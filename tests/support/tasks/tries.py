"""Begins and ends tries by hand, as a worker would."""

import threading

from coterie.tasks._settling import Settler
from coterie.tasks._taking import Taker


def settler_of(tasks, queue):
    return Settler(tasks._store, Taker(queue), threading.Event())


def run_try(settler, item, run):
    """Run the try for an item, unless its job is running already. `run` returns its outcome."""
    if (current := settler.begin(item)) is not None:
        settler.settle([(current, run(current))])


def take_items(queue, most):
    """Return the items that one request of a worker takes."""
    return Taker(queue).exchange((), most)[1]
