"""Lets Coterie's picklers send Ray's own objects, which only Ray can pickle so that they still work.

Ray cannot count the references inside such a pickle. So it keeps their objects until the program ends.
"""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable
from typing import Any

import ray

from coterie._base.interrupts import FirstInterruptDelayed
from coterie._base.system import at_fork
from coterie._serialization.reducing import CLUSTER_REDUCERS, Reduced

# A forked child cannot use its parent's connection.
at_fork(after_in_child=CLUSTER_REDUCERS.clear)


def register() -> None:
    """Use Ray's pickles in this process, which is a client or a worker of Ray."""
    CLUSTER_REDUCERS[ray.ObjectRef] = _reduce
    if client_connection() is not None:
        from ray.util.client.common import ClientActorHandle, ClientObjectRef  # it needs gRPC

        CLUSTER_REDUCERS.update({ClientObjectRef: _reduce, ClientActorHandle: _reduce})


def client_connection() -> Any:
    """Return this process's connection to a ``ray://`` address, or None."""
    return ray.util.client.ray.get_context().client_worker if ray.util.client.ray.is_connected() else None


def _reduce(thing: Any) -> Reduced:
    connection = client_connection()
    if connection is None and not ray.is_initialized():
        return object.__reduce_ex__(thing, pickle.HIGHEST_PROTOCOL)  # Ray has been shut down
    pickled = ray.cloudpickle.dumps([thing]) if connection is None else _dump_in_task(connection, thing)
    return _load, (pickled, thing.binary() if isinstance(thing, ray.ObjectRef) else None)


def _load(pickled: bytes, identifier: bytes | None) -> object:
    if not CLUSTER_REDUCERS and identifier is not None:
        return ray.ObjectRef(identifier)  # a worker outside Ray can only pass it on
    (thing,) = pickle.loads(pickled) if client_connection() is None else _in_task(pickle.loads, pickled)
    return thing


# A ``ray://`` client has only stand-ins. Ray converts those in a list on their way to and from a task.


@functools.cache  # this also keeps the objects alive
def _dump_in_task(_connection: object, thing: object) -> Any:
    return _in_task(ray.cloudpickle.dumps, [thing])


def _in_task(function: Callable[[Any], object], argument: object) -> Any:
    with FirstInterruptDelayed():  # see `_delaying_ctrl_c` in `ray.py`
        return ray.get(_call.remote(function, argument))


_call = ray.remote(num_cpus=0)(lambda function, argument: function(argument))
