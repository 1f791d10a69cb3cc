"""One run of a test: its steps, their faults, and the record of both."""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any

from coterie import _coterie
from coterie._base import simulated
from coterie.exceptions import (
    InvariantViolated,
    LockLostError,
    StoppedError,
    UnavailableError,
    UnknownOutcomeError,
)
from coterie.testing._actors.simulator.events import Effect, Grant, Kind, Site, ThreadEvent, origin, origin_of
from coterie.testing._actors.simulator.leases import Leases
from coterie.testing._actors.simulator.models import Models
from coterie.testing._actors.simulator.monitoring import Monitor
from coterie.testing._actors.simulator.outcomes import Escape, Outcomes
from coterie.testing._actors.simulator.plans import ActorFault, FaultPlan, Step, described
from coterie.testing._actors.simulator.scheduler import (
    MICROSECOND,
    NEVER,
    SECOND,
    Ended,
    Process,
    Scheduler,
    Thread,
    Timer,
    nanoseconds,
)
from coterie.testing._actors.simulator.statements import helpers_of, statements_of

if TYPE_CHECKING:
    from coterie.testing._actors.instrumentation.tracing import Tracer
    from coterie.testing._runner import Reason

#: The invariant that fails if a test does not come to an end.
FINISHES = "no actor waits forever"
# The most steps that a test may take, apart from those during faults and during spans of time that it has asked for.
_STEPS_MAX = 100_000
# After this many steps without waiting, a thread lets the others run. The test's own steps take no time.
_SLICE = 60
_TEST_SLICE = 10_000
# After a fault, a thread that passes this many parts without a step may be waiting for the thread that was struck.
_PARTS_SLICE = 10_000
# A thread that has caught `Ended` this often gets it at each line.
_STUBBORN = 20
_STATES: dict[str, Any] = {"crash": "crashed", "pause": "paused", "outage": "cut off", "unknown": "cut off"}
_FAULT_EVENTS: dict[str, Kind] = {"after": "fault after", "inside": "fault inside"}


class _Current(threading.local):
    simulation: Simulation
    #: The simulated thread that the calling thread is, if it is one.
    thread: Thread | None = None


current = _Current()


def become(simulation: Simulation, thread: Thread | None) -> None:
    """Make the calling thread a simulated one, or a real one again."""
    vars(current)["simulation"] = thread and simulation
    current.thread = thread
    process: Any = thread and thread.process
    simulated.current.process = process
    _coterie.SimulatedCluster.mark_thread(thread is not None)


@contextlib.contextmanager
def outside_simulation() -> Iterator[None]:
    """Give the calling thread the real clocks, locks and drivers during a ``with`` block."""
    thread = current.thread
    current.thread = None
    try:
        yield
    finally:
        current.thread = thread


def _on_line(frame: FrameType) -> None:
    if (thread := current.thread) is None:
        return
    simulation = current.simulation
    is_step = id(frame.f_code) in thread.statements and _step_at_line(simulation, thread, frame)
    if simulation.tracer is not None and (tracer := _tracer()) is not None:
        tracer.on_line(thread, frame, is_step=is_step)


def _step_at_line(simulation: Simulation, thread: Thread, frame: FrameType) -> bool:
    """Take a step if a line begins a statement, and return whether it does."""
    if simulation.scheduler.is_over:
        if thread.endings > _STUBBORN:
            raise Ended
        return False
    code = frame.f_code
    statement = statements_of(code.co_filename).get(frame.f_lineno)
    if statement is None or statement is thread.statements[id(code)]:
        return False
    thread.statements[id(code)] = statement
    if not statement.is_step or simulation.models.are_running():
        return False
    site = Site(code.co_filename, statement.line)
    simulation.step(thread, site, "before")
    simulation.record(thread.name, "statement", site)
    return True


def _tracer() -> Tracer | None:
    """Return the tracer of the calling thread, if it is an actor's thread in a traced run."""
    if (thread := current.thread) is None or not thread.process.host or current.simulation.scheduler.is_over:
        return None
    return current.simulation.tracer


def _on_start(frame: FrameType) -> None:
    if (tracer := _tracer()) is not None and current.thread is not None:
        tracer.on_start(current.thread, frame)


def before_lock() -> None:
    """Give a fault the chance to strike before the caller's caller takes a lock."""
    __tracebackhide__ = True
    if (tracer := _tracer()) is not None and current.thread is not None:
        tracer.on_lock(current.thread, sys._getframe(2))  # noqa: SLF001 - documented, despite its name


def _on_instruction(frame: FrameType, offset: int) -> None:
    if (tracer := _tracer()) is not None and current.thread is not None:
        tracer.on_instruction(current.thread, frame, offset)


monitor = Monitor(_on_line, _on_start, _on_instruction)


def _watch(thread: Thread, code: CodeType, names: dict[str, Any], frame: FrameType | None) -> None:
    """Make a function interruptible, and its helpers. `names` are its globals."""
    # Lambdas and comprehensions have no statements.
    if id(code) in thread.statements or not code.co_name.isidentifier():
        return
    thread.statements[id(code)] = frame and statements_of(code.co_filename).get(frame.f_lineno)
    monitor.watch(code, frame)
    for helper in helpers_of(code, names):
        _watch_function(thread, helper)


def _watch_function(thread: Thread, function: Any) -> None:
    while isinstance(function, functools.partial):
        function = function.func
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None)
    if code and origin(code.co_filename, function.__module__ or "") == "user":
        _watch(thread, code, function.__globals__, None)


def make_interruptible(function: Any) -> None:
    """Let each statement of a function be a step of the calling thread."""
    if current.thread is not None:
        _watch_function(current.thread, function)
        if (tracer := _tracer()) is not None:
            tracer.add_function(current.thread, function)


def _never() -> bool:
    return False


class Simulation:
    """The state of one run."""

    def __init__(
        self, seed: int, plan: FaultPlan, seconds: float, test: Callable[[Simulation], Process], epoch: int
    ) -> None:
        self.seed = seed
        self.plan = plan
        self.scheduler = Scheduler(test(self), self._endless, epoch)
        self.events: list[ThreadEvent] = []
        #: Finds the parts of steps, if the run needs them.
        self.tracer: Tracer | None = None
        #: The code that the test has named as atomic.
        self.models = Models(())
        #: The classes and functions that were interrupted although they may be models, each with the reason.
        self.interrupted_models: dict[str, str] = {}
        self.leases = Leases(self.scheduler, seconds)
        self.outcomes = Outcomes()
        #: The faults of the plan that have struck.
        self.faults: list[ActorFault] = []
        #: Whether anything has happened that could make a call fail.
        self.is_disturbed = False
        self.is_healed = False
        self.is_stopped = False
        self.steps = 0
        #: The steps by the name of their thread. They go on counting after a restart.
        self.thread_steps: dict[str, int] = {}
        #: The parts of each thread's present step.
        self._thread_parts: dict[str, int] = {}
        #: Numbers the processes of the actors.
        self.hosts = itertools.count(1)
        #: The locks that were acquired and not released, each with its name and its holder.
        self.holds: list[tuple[bytes, Process, _coterie.ClientHold]] = []
        #: All locks that were acquired, by the key that exists for as long as the lock is held.
        self.grants: dict[bytes, Grant] = {}
        #: The store's revision before the actors were ended, which releases their locks.
        self.last_revision: int | None = None
        #: What ends with the run: the processes before their threads unwind, and `cleanups` after that.
        self.processes: list[Process] = [self.scheduler.main.process]
        self.cleanups = contextlib.ExitStack()
        #: The errors of database statements that have waited too long for another process's lock.
        self.timeouts: list[BaseException] = []
        #: What the simulation cannot control.
        self.escapes: dict[Escape, None] = {}
        #: The lines that have sent a request during an import, which happens only once.
        self.import_sites: set[Site | None] = set()
        #: Whether anything has asked for the date, which fixtures may have done, too.
        self.reads_date = False
        #: The ids of the real threads whose event loops serve a test client, which actors have used.
        self.real_servers: set[int] = set()
        #: Whether a process has used a lock, a queue or a similar object that another one has opened.
        self.has_foreign_object = False
        #: If set, gets each such object that is opened, with its client, and returns the object.
        self.on_open: Callable[[Any, Any], Any] | None = None
        #: Called at the start of each actor's thread.
        self.on_thread: Callable[[], object] = _never
        self._time_limit = nanoseconds(seconds)
        self._counts_from = 0
        self._steps_left = _STEPS_MAX
        self._thread_counts = Counter[str]()
        # For each thread: the steps since it has waited, its count of waits, the revision, and when they began.
        self._spins: dict[Thread, list[int]] = {}
        self.expect_until(0)
        random.seed(seed)
        self.random_bytes = random.Random(f"bytes {seed}").randbytes  # noqa: S311 - it must repeat

    def close(self) -> None:
        """End all clients and threads."""
        self.last_revision = self.last_revision or self.scheduler.cluster.revision
        for host in range(next(self.hosts)):
            self.scheduler.cluster.kill(host)
        with contextlib.ExitStack() as ends:
            ends.push(self.cleanups)
            ends.callback(self.scheduler.close)
            for process in self.processes:
                ends.push(process.resources)

    def stop_actors(self) -> None:
        """End the actors, so that the test can clean up whatever has happened."""
        self.last_revision = self.last_revision or self.scheduler.cluster.revision
        for process in self.processes[1:]:
            self.scheduler.kill(process)
        self.scheduler.failure = None
        self.is_stopped = True
        self.expect_until(self.scheduler.now)
        self._steps_left = _STEPS_MAX

    def expect_until(self, time: int) -> None:
        """Do not count the time until then toward the limits."""
        self._counts_from = max(self._counts_from, time)
        self.scheduler.limit = self._counts_from + self._time_limit

    def _endless(self) -> InvariantViolated:
        scheduler = self.scheduler
        cause = "`seconds`" if scheduler.now >= scheduler.limit else f"{_STEPS_MAX:,} steps"
        return InvariantViolated(
            f"{FINISHES}: the test is still waiting after {scheduler.now / SECOND:.0f} simulated seconds, at its limit of "
            f"{cause}. If an actor is meant to run forever, start it with daemon=True",
            seed=self.seed,
            step=self.steps,
            invariant=FINISHES,
        )

    def record(
        self, thread: str, kind: Kind, site: Site | None, text: str = "", effect: Effect | None = None
    ) -> None:
        """Add an event."""
        revision = self.scheduler.cluster.revision
        self.events.append(
            ThreadEvent(self.scheduler.now, thread, kind, site, text, effect=effect, revision=revision)
        )

    def note_escape(self, site: Site | None, problem: str, reason: Reason | None = None) -> None:
        """Note that a line does something that the simulation cannot control."""
        if site is not None and not self.models.are_running():
            self.escapes[Escape(site, problem, reason)] = None
            if reason == "shared-connection" and current.thread is not None:
                self.outcomes.sharers.add(current.thread.process.name)

    def locate(self, thread: Thread) -> tuple[Site | None, bool]:
        """Return the user's line that has made the present call, and whether it came through a recipe.

        From now on, the user's functions on the stack may be interrupted between their statements.
        """
        site = None
        is_internal = False
        frame: FrameType | None = sys._getframe(1)  # noqa: SLF001 - documented, despite its name
        while frame is not None and thread.process.host:
            whose = origin_of(frame)
            if whose == "user":
                code = frame.f_code
                site = site or Site(code.co_filename, frame.f_lineno)
                if code.co_name == "<module>":
                    self.import_sites.add(site)
                if id(code) not in thread.statements:
                    _watch(thread, code, frame.f_globals, frame)
                    if self.tracer is not None:
                        self.tracer.add_frame(thread, frame)
            elif whose == "recipe" and site is None:
                is_internal = True
            frame = frame.f_back
        return site, is_internal

    def step(
        self, thread: Thread, site: Site | None, action: str, write_timeout: float | None = None
    ) -> None:
        """Give a fault the chance to strike, and the test the chance to check its invariants."""
        __tracebackhide__ = True
        scheduler = self.scheduler
        scheduler.check(thread)
        if scheduler.now >= self._counts_from:
            self._steps_left -= 1
            if self._steps_left < 0:
                scheduler.fail(self._endless())
        self.share_time(thread)
        if not thread.process.host:
            return
        self.steps += 1
        self.thread_steps[thread.name] = number = self.thread_steps.get(thread.name, 0) + 1
        self._thread_parts[thread.name] = 0
        step = Step(thread.name, number, site, action, write_timeout)
        if self.tracer is not None:
            self.tracer.on_step(thread, step)
        if (fault := self.plan.fault_at(step)) is not None:
            self._strike(thread, fault, step)
        scheduler.offer_turn(thread)

    def part(
        self, thread: Thread, site: Site | None, action: str, *, is_atomic: bool = False, detail: str = ""
    ) -> None:
        """Give a fault the chance to strike between two steps. Unless one does, nothing changes."""
        __tracebackhide__ = True
        if (step := self._next_part(thread, site, action, is_atomic=is_atomic, detail=detail)) is None:
            return
        if self.plan.has_parts and (fault := self.plan.fault_at(step)) is not None:
            self._strike(thread, fault, step)
            if not is_atomic:
                self.scheduler.offer_turn(thread)
        elif self.faults and not step.part % _PARTS_SLICE:
            if is_atomic:
                self.scheduler.hold(thread, _SLICE, is_atomic=True)
            else:
                self.scheduler.wait(thread, _never, self.scheduler.now + SECOND // 100)

    def delay_of_answer(
        self, thread: Thread, site: Site | None
    ) -> Callable[[Callable[[], object]], None] | None:
        """Let a fault hold back one asyncio task. If one does, return a function that calls its argument later."""
        step = self._next_part(thread, site, "answer")
        fault = self.plan.fault_at(step) if step and self.plan.has_parts else None
        if (
            fault is None
            or fault.kind not in ("switch", "pause")
            or (self.is_healed and fault.kind == "pause")
        ):
            return None
        self.faults.append(fault)
        self.record(thread.name, "fault at", site, "GETS ITS ANSWER LATE")

        def delay(action: Callable[[], object]) -> None:
            if fault.kind == "pause":
                self.scheduler.timers.append(Timer(action, self._disturb(fault.seconds)))
            else:
                self.scheduler.timers.append(Timer(action, turn=self.scheduler.turns + fault.turns))

        return delay

    def _next_part(
        self, thread: Thread, site: Site | None, action: str, *, is_atomic: bool = False, detail: str = ""
    ) -> Step | None:
        if self.tracer is None or not thread.process.host or self.scheduler.is_over:
            return None
        if self.models.are_running():
            self.tracer.on_atomic_effect(thread, action)
            return None
        self._thread_parts[thread.name] += 1
        number = self.thread_steps[thread.name]
        part = self._thread_parts[thread.name]
        step = Step(thread.name, number, site, action, part=part, is_atomic=is_atomic, detail=detail)
        self.tracer.on_step(thread, step)
        return step

    def share_time(self, thread: Thread) -> None:
        """Keep a thread that never waits from starving the others. One that only polls gets slower and slower."""
        scheduler = self.scheduler
        spin = self._spins.get(thread)
        if spin is None or spin[1] != thread.waits:
            spin = self._spins[thread] = [0, thread.waits, 0, scheduler.now]
        spin[0] += 1
        if spin[0] % (_SLICE if thread.process.host else _TEST_SLICE):
            return
        if spin[2] != (revision := scheduler.cluster.revision):
            spin[2] = revision
            spin[3] = scheduler.now
        slowdown = 0 if scheduler.is_holding else (scheduler.now - spin[3]) // 10
        thread.is_preempted = True
        try:
            scheduler.wait(thread, _never, scheduler.now + slowdown + MICROSECOND)
        finally:
            thread.is_preempted = False
        spin[1] = thread.waits

    def _strike(self, thread: Thread, fault: ActorFault, step: Step) -> None:
        __tracebackhide__ = True
        process: Any = thread.process
        is_hold = fault.kind == "switch" and (fault.turns > 0 or step.is_atomic)
        if is_hold:
            if not self.scheduler.has_busy_rival(thread):
                return
        elif fault.kind == "switch":
            if not self.scheduler.has_rival(thread):
                return
            self.scheduler.send_back(thread)
        elif self.is_healed or step.is_atomic or self.scheduler.suspended:
            return
        elif fault.kind == "crash":
            process.crash()
        elif fault.kind == "pause":
            self.pause(process, fault.seconds)
        else:
            self.disconnect(
                process, fault.seconds, applies=fault.applied if fault.kind == "unknown" else None
            )
        self.faults.append(fault)
        self.interrupted_models.update(self.tracer.possible_models(step) if self.tracer else {})
        state = _STATES.get(fault.kind)
        kind = _FAULT_EVENTS.get(step.action, "fault before")
        text = f"{described(fault)} {step.detail}".rstrip()
        self.record(thread.name, kind, step.site, text, state and (state, fault.seconds))
        if fault.expires:
            # As for the usual ttl, the end comes after two thirds of the fault.
            end = self.scheduler.now + nanoseconds(fault.seconds / 1.5)
            expire = functools.partial(self._expire, process, fault.expires)
            self.scheduler.timers.append(Timer(expire, end))
        if is_hold:
            self._hold(thread, fault.turns, step)

    def _hold(self, thread: Thread, turns: int, step: Step) -> None:
        __tracebackhide__ = True
        self.scheduler.hold(thread, turns, is_atomic=step.is_atomic)
        if step.action == "inside":
            self.record(thread.name, "note", step.site, "goes on")

    def _expire(self, process: Process, name: str) -> None:
        if not self.is_healed:
            self.leases.expire(process, name)

    def pause(self, process: Process, seconds: float) -> None:
        """Stop a process for some time."""
        process.paused_until = max(process.paused_until, self._disturb(seconds))
        self.scheduler.cluster.pause(process.host, process.paused_until)

    def disconnect(self, process: Process, seconds: float, *, applies: bool | None = None) -> None:
        """Cut a process off for some time: now, or with `applies`, when it sends its next write."""
        self.scheduler.cluster.disconnect(process.host, self._disturb(seconds), applies)

    def _disturb(self, seconds: float) -> int:
        self.is_disturbed = True
        self.expect_until(end := self.scheduler.now + nanoseconds(seconds))
        return end

    def wait(self, thread: Thread, is_ready: Callable[[], object], timeout: float | None) -> None:
        """Wait for a condition. What the thread does then is a new step."""
        __tracebackhide__ = True
        scheduler = self.scheduler
        deadline = NEVER if timeout is None else scheduler.now + nanoseconds(timeout)
        site, _ = self.locate(thread)
        scheduler.wait(thread, is_ready, deadline)
        self.step(thread, site, "after")

    def note_sleep(self, thread: Thread) -> None:
        """Record that a thread begins to sleep."""
        site, is_internal = self.locate(thread)
        if not thread.process.host:
            return
        self.step(thread, site, "sleep")
        if not is_internal:
            self.record(thread.name, "sleep", site)

    def sleep(self, thread: Thread, seconds: float) -> None:
        """Sleep in simulated time."""
        __tracebackhide__ = True
        self.note_sleep(thread)
        if thread is self.scheduler.main and seconds > 1:
            self.expect_until(self.scheduler.now + nanoseconds(seconds))
        self.wait(thread, _never, seconds)

    def spawn(
        self, process: Process, real: threading.Thread, delay: float = 0, *, is_main: bool = False
    ) -> None:
        """Start a thread in a process."""
        if self.scheduler.is_over:
            raise RuntimeError("the simulation is over, so no thread can start")
        self._thread_counts[process.name] += not is_main
        name = process.name if is_main else f"{process.name}/{self._thread_counts[process.name] + 1}"
        thread = Thread(name, process, real)
        if delay:
            thread.is_ready = _never
            thread.deadline = self.scheduler.now + nanoseconds(delay)
        vars(real)["run"] = functools.partial(self._run, thread, real.run)
        # Starting a thread waits for it, which must happen in real time.
        with outside_simulation():
            self.scheduler.start(thread)

    def _run(self, thread: Thread, run: Callable[[], None]) -> None:
        __tracebackhide__ = True
        del vars(thread.real)["run"]
        try:
            self.scheduler.begin(thread)
            become(self, thread)
            if thread.process.host:
                self.on_thread()
                if self.tracer is not None:
                    monitor.trace_thread()
                self.step(thread, None, "start")
            run()
        except BaseException as error:  # noqa: BLE001 - the test's main thread raises it
            # A daemon thread may notice that its process closes its clients.
            is_exit = isinstance(error, SystemExit) or (
                isinstance(error, StoppedError) and thread.process.is_exiting
            )
            if not (self.scheduler.is_over or is_exit or self.is_caused_by_fault(error)):
                self.record(thread.name, "fault at", site_of_error(error), f"RAISES {type(error).__name__}")
                self.scheduler.fail(error)
        finally:
            become(self, None)
            self.scheduler.finish(thread)

    def is_caused_by_fault(self, error: BaseException | None) -> bool:
        """Return whether an exception is one with which a fault may end a correct program."""
        if error is None or not self.is_disturbed or isinstance(error, AssertionError):
            return False
        if isinstance(error, BaseExceptionGroup):
            return all(map(self.is_caused_by_fault, error.exceptions))
        empty = getattr(sys.modules.get("queue"), "Empty", TimeoutError)
        kinds = (
            UnavailableError,
            UnknownOutcomeError,
            LockLostError,
            TimeoutError,
            threading.BrokenBarrierError,
            empty,
        )
        is_timeout = any(error is timeout for timeout in self.timeouts)
        # `raise … from None` translates an error, too. Another error in a handler is a bug of its own.
        cause = error.__cause__ or (error.__context__ if error.__suppress_context__ else None)
        return is_timeout or isinstance(error, kinds) or self.is_caused_by_fault(cause)


def site_of_error(error: BaseException) -> Site | None:
    """Return the innermost line of the user's code in a traceback."""
    site = None
    trace = error.__traceback__
    while trace is not None:
        if origin_of(trace.tb_frame) == "user":
            site = Site(trace.tb_frame.f_code.co_filename, trace.tb_lineno)
        trace = trace.tb_next
    return site
