"""Begins and ends tries by hand, as a worker would."""

import threading

from coterie._cluster.recipes.queues.items import ItemState
from coterie._cluster.recipes.queues.queues_sync import WorkItem, consumer_of
from coterie.tasks._worker.settling import Settler
from coterie.tasks._worker.taking import Taker


def settler_of(tasks, queue):
    return Settler(tasks._store, Taker(queue), threading.Event())


def begin(settler, item):
    """Hand an item over to a settler, and return its try; None if its job is running already."""
    item._state = ItemState.ENDED
    return next(iter(settler.begin([item._claim])), None)


def run_try(settler, item, run):
    """Run the try for an item, unless its job is running already. `run` returns its outcome."""
    if (current := begin(settler, item)) is not None:
        settler.settle([(current, run(current))])


def take_items(queue, most):
    """Return the items that one request of a worker takes."""
    return [WorkItem(consumer_of(queue), claim) for claim in Taker(queue).exchange((), most)[1]]
