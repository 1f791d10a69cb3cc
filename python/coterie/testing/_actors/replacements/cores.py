"""Wraps the compiled client, so that each request is a step, and a thread waits for its answer in simulated time."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn, cast

from coterie import _coterie
from coterie._cluster.client.connections import refuse_pickling
from coterie._cluster.client.keys import encoded
from coterie.exceptions import ConfigError, StoppedError
from coterie.testing._actors.simulator.events import Grant, ThreadEvent
from coterie.testing._actors.simulator.scheduler import (
    MICROSECOND,
    NEVER,
    SECOND,
    Process,
    Thread,
    nanoseconds,
)
from coterie.testing._actors.simulator.simulation import Simulation, current

if TYPE_CHECKING:
    import asyncio

#: The time that a request of an actor takes, in nanoseconds.
LATENCY = SECOND // 1000
_LATE = 2 * LATENCY
_WRITES = frozenset(
    {
        "put",
        "put_expiring",
        "expire",
        "put_many",
        "delete",
        "compare_and_swap",
        "transaction",
        "limit_rate",
        "change_queue",
    }
)
# The requests whose answers an asyncio task may get late. The others hand over something that a canceled task must give
# back: a lock, an item of a queue, or the events of a watch.
_DELAYABLE = _WRITES | {"get", "entry", "range", "read_queue", "time_to_live", "holder", "release"}
# The methods that neither wait nor send anything themselves.
_LOCAL = frozenset({"trouble", "is_closed", "cork"})

#: Where an event loop wants an answer: its queue, and a future.
_Target = tuple[_coterie.ClientQueue, "asyncio.Future[Any]"]


class _Answer:
    """Stands in for a future. It records the answer to a request, and passes it on if an event loop waits for it."""

    def __init__(
        self,
        simulation: Simulation,
        event: ThreadEvent,
        future: asyncio.Future[Any] | None,
        wrap: Callable[[Any], Any] | None,
    ) -> None:
        self._simulation = simulation
        self.event = event
        self._future = future
        self._wrap = wrap
        self._value: object = None
        #: Calls its argument later, if a fault holds the answer back.
        self.delay: Callable[[Callable[[], object]], None] | None = None

    def done(self) -> bool:
        if self._simulation.scheduler.is_over:
            return True
        return self._future is not None and (self._future.done() or self._future.get_loop().is_closed())

    def is_set(self) -> bool:
        return self.event.is_answered

    def set_result(self, value: object) -> None:
        self._value = value if value is None or self._wrap is None else self._wrap(value)
        self._note(getattr(value, "token", value))
        self._pass_on()

    def set_exception(self, error: BaseException) -> None:
        self._note(error)
        self._pass_on()

    def _pass_on(self) -> None:
        if self.delay is None:
            self._resolve_future()
        else:
            self.delay(self._resolve_late)

    def _resolve_late(self) -> None:
        if not self.done():
            self._resolve_future()

    def _resolve_future(self) -> None:
        if self._future is None:
            return
        if isinstance(self.event.outcome, BaseException):
            self._future.set_exception(self.event.outcome)
        else:
            self._future.set_result(self._value)

    def _note(self, outcome: object) -> None:
        self.event.outcome = outcome
        self.event.is_answered = True
        revision = self._simulation.scheduler.cluster.revision
        # A late answer gets an event of its own, so that a report shows it after what has happened meanwhile.
        if (now := self._simulation.scheduler.now) > self.event.time + _LATE and self.event.site is not None:
            self._simulation.events.append(replace(self.event, time=now, revision=revision))
            self.event.is_late = True
        elif now <= self.event.time + _LATE:
            self.event.revision = revision

    def result(self) -> Any:
        __tracebackhide__ = True
        if isinstance(self.event.outcome, BaseException):
            raise self.event.outcome
        return self._value


class SimulatedCore:
    """Has the methods of the compiled client, for threads and for event loops."""

    def __init__(self, simulation: Simulation, process: Process, grace: float | None) -> None:
        # The recipes' finalizers refer to this object, so it must not keep the simulation and its recipes alive.
        self._simulation = weakref.ref(simulation)
        self._host = process.host
        self._owner = process.name
        self._compiled = simulation.scheduler.cluster.connect(process.host, grace)

    @property
    def simulation(self) -> Simulation:
        """The simulation, if the calling thread runs in it."""
        if current.thread is None or current.simulation is not self._simulation():
            if current.thread is not None:
                current.simulation.has_foreign_object = True
            raise StoppedError(
                "this object belongs to a simulation, and works only in that run: open it in the actor, and clear "
                "any cache that keeps it for later tests"
            )
        return current.simulation

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._compiled, name)
        return method if name in _LOCAL else functools.partial(self.request, name, method)

    def __reduce__(self) -> NoReturn:
        refuse_pickling(self)

    def thread(self) -> Thread:
        """Return the calling thread, if it may use this client."""
        __tracebackhide__ = True
        thread = cast("Thread", current.thread)
        self.simulation.scheduler.check(thread)
        if thread.process.host != self._host:
            self.simulation.has_foreign_object = True
            raise ConfigError(
                f"{thread.process.name} uses an object that belongs to {self._owner}. Actors stand for processes, "
                "so they share only clients: let each actor open its own locks, queues and other objects"
            )
        return thread

    def send(
        self,
        name: str,
        arguments: tuple[Any, ...],
        to: _Target | None,
        start: Callable[[tuple[_coterie.ClientQueue, _Answer]], Any],
        *,
        write_timeout: float | None = None,
        wrap: Callable[[Any], Any] | None = None,
    ) -> tuple[_Answer, Any]:
        """Take a step, and send a request with `start`. Return its answer, and what `start` has returned."""
        __tracebackhide__ = True
        simulation = self.simulation
        thread = self.thread()
        if to is not None and type(to[1].get_loop()).__module__.startswith("uvloop"):
            raise ConfigError(
                "uvloop cannot wait in simulated time: use asyncio.run or asyncio.new_event_loop"
            )
        site, is_internal = simulation.locate(thread)
        simulation.step(thread, site, name, write_timeout)
        # A pause stops all threads alike. Only a slow request can arrive after another thread has given up on it.
        is_delayable = name in _DELAYABLE and not (name == "change_queue" and _takes_items(arguments[1]))
        can_be_slow = to is None and is_delayable and simulation.scheduler.has_timed_sibling(thread)
        if can_be_slow and (delay := simulation.delay_of_answer(thread, site)):
            has_arrived: list[bool] = []
            delay(lambda: has_arrived.append(True))
            simulation.scheduler.wait(thread, lambda: has_arrived)
        event = ThreadEvent(
            simulation.scheduler.now, thread.name, "request", site, name, arguments, is_internal
        )
        answer = _Answer(simulation, event, None if to is None else to[1], wrap)
        handle = start((simulation.scheduler.answers, answer))
        if self._host:
            thread.requests += 1
            simulation.events.append(event)
            if to is not None and is_delayable:
                answer.delay = simulation.delay_of_answer(thread, site)
            simulation.scheduler.pass_time(MICROSECOND if simulation.scheduler.is_holding else LATENCY)
        return answer, handle

    def wait(
        self, answer: _Answer, timeout: float | None = None, cancel: Callable[[], bool] = lambda: True
    ) -> Any:
        """Wait for an answer, and return it. Return None after `timeout`, if `cancel` succeeds."""
        __tracebackhide__ = True
        scheduler = self.simulation.scheduler
        thread = self.thread()
        scheduler.pass_time(0)
        scheduler.answers.resolve()
        if not answer.is_set():
            scheduler.wait(
                thread, answer.is_set, NEVER if timeout is None else scheduler.now + nanoseconds(timeout)
            )
        if not answer.is_set():
            if cancel():
                answer.set_result(None)
            else:
                scheduler.wait(thread, answer.is_set)
        self.simulation.step(thread, answer.event.site, "after")
        return answer.result()

    def request(self, name: str, method: Callable[..., object], /, *given: Any) -> Any:
        """Make a request whose last argument is its timeout, or that and its target."""
        __tracebackhide__ = True
        arguments = given[:-1]
        timeout, to = _split(given[-1])
        changes = _changes(name, arguments)
        for _, ttl in changes:
            if ttl:
                self.simulation.plan.note_ttl(ttl)
        write_timeout = timeout if name in _WRITES else None
        is_conditional = name == "compare_and_swap" or (name == "transaction" and bool(arguments[0]))
        note_key = functools.partial(self.simulation.leases.note_key, self.thread().process)

        def note_changes(reply: Any) -> Any:
            # A write that is refused leaves the key with its holder.
            if not is_conditional or (reply[0] if name == "transaction" else reply):
                for key, ttl in changes:
                    note_key(key, ttl, is_conditional=is_conditional)
            return reply

        answer, _ = self.send(
            name,
            arguments,
            to,
            lambda target: method(*arguments, (timeout, *target)),
            write_timeout=write_timeout,
            wrap=note_changes if is_conditional else None,
        )
        if not is_conditional:
            note_changes(None)
        return None if to else self.wait(answer)

    def acquire(
        self, name: Any, value: Any, ttl: float, wait: float | None, how: Any, *, lock_kind: str = "lock"
    ) -> Any:
        __tracebackhide__ = True
        timeout, to = _split(how)
        self.simulation.plan.note_ttl(ttl)
        answer, pending = self.send(
            "acquire",
            (name, lock_kind),
            to,
            lambda target: self._compiled.acquire(
                name, value, ttl, wait, (timeout, *target), lock_kind=lock_kind
            ),
            wrap=functools.partial(
                SimulatedHold, self, self.simulation, self.thread().process, encoded(name), ttl
            ),
        )
        return pending if to else self.wait(answer, wait or None, pending.cancel)

    def watch(self, key: Any, is_prefix: bool, start: int | None, previous: bool) -> _Watch:
        self._step_to_watch()
        return _Watch(self, key, self._compiled.watch(key, is_prefix, start, previous))

    def watch_queue(self, name: Any, start: int | None) -> _Watch:
        self._step_to_watch()
        return _Watch(self, name, self._compiled.watch_queue(name, start))

    def _step_to_watch(self) -> None:
        thread = self.thread()
        self.simulation.step(thread, self.simulation.locate(thread)[0], "new watch")

    def backup(self, *_: object) -> None:
        raise ConfigError("a simulated cluster has no backups")

    def close(self, to: _Target | None = None) -> None:
        if self.simulation.scheduler.is_over and to is None:
            return
        answer, _ = self.send("close", (), to, self._compiled.close)
        if to is None:
            self.wait(answer)


class SimulatedHold:
    """Has the methods of a compiled lock that is held."""

    def __init__(
        self,
        core: SimulatedCore,
        simulation: Simulation,
        process: Process,
        name: bytes,
        ttl: float,
        compiled: _coterie.ClientHold,
    ) -> None:
        self._core = core
        self._compiled = compiled
        self._entry = name, process, compiled
        self.token = compiled.token
        self.key = compiled.key
        self.lease = compiled.lease
        self.is_lost = compiled.is_lost
        simulation.holds.append(self._entry)
        simulation.grants[self.key] = Grant(name, process.name, simulation.scheduler.cluster.revision)
        simulation.leases.note_lock(process, name, ttl, compiled)

    def wait_lost(self, timeout: float | None, to: _Target | None = None) -> bool | None:
        simulation = self._core.simulation
        if to is not None:
            event = ThreadEvent(simulation.scheduler.now, "", "request", None)  # no report shows it
            self._compiled.wait_lost(
                None, (simulation.scheduler.answers, _Answer(simulation, event, to[1], None))
            )
            return None
        thread = self._core.thread()
        simulation.note_sleep(thread)
        simulation.wait(thread, self.is_lost, timeout)
        return self.is_lost()

    def release(self, how: Any) -> Any:
        __tracebackhide__ = True
        timeout, to = _split(how)
        answer, _ = self._core.send("release", self._entry[:1], to, functools.partial(self._release, timeout))
        return None if to else self._core.wait(answer)

    def _release(self, timeout: float, target: tuple[_coterie.ClientQueue, _Answer]) -> None:
        holds = self._core.simulation.holds
        if self._entry in holds:
            holds.remove(self._entry)
            self._core.simulation.leases.note_release(self._compiled)
            self._compiled.release((timeout, *target))
        else:
            target[1].set_result(None)


class _Watch:
    """Has the methods of a compiled watch."""

    def __init__(self, core: SimulatedCore, key: Any, compiled: _coterie.ClientWatch) -> None:
        self._core = core
        self._key = key
        self._compiled = compiled
        self.cancel = compiled.cancel
        self.close = compiled.close

    @property
    def next_revision(self) -> int | None:
        return self._compiled.next_revision

    def begun(self, to: _Target | None = None) -> None:
        answer, _ = self._core.send("watch", (self._key,), to, self._compiled.begun)
        if to is None:
            self._core.wait(answer)

    def next(self, timeout: float | None, to: _Target | None = None) -> Any:
        __tracebackhide__ = True
        answer, _ = self._core.send("next", (self._key,), to, functools.partial(self._compiled.next, None))
        if to is not None:
            return None
        is_canceled = False

        def cancel() -> bool:
            nonlocal is_canceled
            is_canceled = self.cancel()
            return is_canceled

        batch = self._core.wait(answer, timeout, cancel)
        return [] if is_canceled else batch


def _takes_items(command: Any) -> bool:
    take = getattr(command.action, "take", None)
    return take is not None and take.most > 0


def _split(how: Any) -> tuple[float, Any]:
    """Return the timeout of a request, and its target if an event loop makes it."""
    return (how[0], how[1:]) if isinstance(how, tuple) else (how, None)


def _changes(name: str, arguments: tuple[Any, ...]) -> list[tuple[Any, float | None]]:
    """Return the keys that a request sets or deletes, each with its time to live: 0 if it has none, None if deleted."""
    match name, arguments:
        case "transaction", (_, steps, _):
            return [_change_of(step) for step in steps if step[0] != "get"]
        case "put_expiring" | "expire", (key, *_, ttl):
            return [(key, ttl or 0)]
        case ("delete", (key, _)) | ("compare_and_swap", (key, _, _, None)):
            return [(key, None)]
        case "put" | "compare_and_swap", (key, *_):
            return [(key, 0)]
        case _:
            return []


def _change_of(step: tuple[Any, ...]) -> tuple[Any, float | None]:
    if step[0] == "delete":
        return step[1], None
    return step[1], step[3] if len(step) > 3 else 0
