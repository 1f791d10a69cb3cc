"""Prepares the process for a test of an application, and runs the test once."""

from __future__ import annotations

import contextlib
import functools
import gc
import inspect
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from typing import Any

from coterie._base import deferred
from coterie._base.borrowed import stdlib
from coterie._cluster.client.bases import ClientState
from coterie.exceptions import ConfigError
from coterie.testing import _options, _stores
from coterie.testing._actors.instrumentation.effects import Effects
from coterie.testing._actors.instrumentation.tracing import Packages, Tracer
from coterie.testing._actors.readings import Readings
from coterie.testing._actors.replacements import fixtures, module_state, twins
from coterie.testing._actors.replacements.bystanders import bystanders, has_real_portal
from coterie.testing._actors.replacements.clients import ClientProcess, is_simulated
from coterie.testing._actors.replacements.databases.resets import Resets
from coterie.testing._actors.replacements.escapes import Escapes
from coterie.testing._actors.replacements.frameworks import Frameworks
from coterie.testing._actors.replacements.imports import Imports
from coterie.testing._actors.replacements.outside import Outside
from coterie.testing._actors.replacements.patches import patched
from coterie.testing._actors.reports import report
from coterie.testing._actors.simulator.events import Site, origin, place_of, site_of
from coterie.testing._actors.simulator.models import Models
from coterie.testing._actors.simulator.objects import is_a, is_users
from coterie.testing._actors.simulator.plans import FaultPlan, FixedPlan
from coterie.testing._actors.simulator.scheduler import EPOCH, StuckError
from coterie.testing._actors.simulator.simulation import FINISHES, Simulation, become, current, monitor
from coterie.testing._actors.simulator.watchdog import Watchdog
from coterie.testing._actors.world import ActorWorld
from coterie.testing._runner import Case, UnfitTestError, is_failure


@dataclass
class Run:
    """A run that has ended."""

    simulation: Simulation
    failure: BaseException | None = None
    #: Where the actors were at the failure.
    waits: tuple[str, ...] = ()
    effects: Effects | None = None
    #: Which actor waits forever for something else than the cluster or a database, and where.
    foreign_wait: str = ""

    @property
    def is_endless(self) -> bool:
        """Whether the run has failed because it did not come to an end."""
        return getattr(self.failure, "invariant", None) == FINISHES


class Runner(contextlib.ExitStack):
    """Runs one test many times, within a ``with`` block."""

    def __init__(self, case: Case, seconds: float, packages: Packages, models: Models) -> None:
        super().__init__()
        if current.thread is not None:
            raise UnfitTestError("a test of coterie.testing.actors cannot run inside another one")
        self._case = case
        self._seconds = seconds
        self._packages = packages
        self._models = models
        self._objects = self._find_objects()
        self._keys = _keys_among(self._objects)
        #: Whether a fixture is a client of a real cluster, whose keys the runs lack.
        self.has_real_fixture = any(
            is_a(it, ClientState) and _stores.memory_of(it) is None for it in case.given.values()
        )
        #: The tasks that a lifespan has started outside the simulation, for a test client that the test uses.
        self.real_tasks: set[str] = set()
        #: The first run that has passed, even if it was repeated.
        self.first_pass: Run | None = None
        self._queues = module_state.Queues()
        self._resets = Resets()
        self._frameworks = Frameworks()
        self._outside = Outside()
        self._watchdog = Watchdog()
        # Whether the objects that a process opens become stand-ins, because another process has used one.
        self._adopts = False
        self._is_tracing = False
        self._epoch = EPOCH
        self._has_ended_loop = False
        # Whether an import has stored keys or started threads, which the present run has begun without.
        self._is_run_outdated = False
        self._has_looked_for_file_locks = False

    def _find_objects(self) -> list[module_state.Found]:
        case = self._case
        return module_state.application_objects(
            [case.test, _variables_of(case.test), case.setups, case.given]
        )

    def __enter__(self) -> Runner:  # noqa: PYI034 - it has no subclasses
        deferred.import_all()  # or the first run would differ from the others
        with contextlib.ExitStack() as preparations:
            preparations.enter_context(self._resets).add_django()
            # The guard outlasts the patches, because it waits for real threads.
            candidates = self._candidates()
            preparations.enter_context(twins.installed(candidates))
            preparations.enter_context(self._outside.installed())
            self._outside.look_around(twins.leads_to_cluster)
            preparations.enter_context(module_state.installed())
            preparations.enter_context(module_state.adopting(self._objects, candidates))
            candidates.clear()
            preparations.enter_context(self._queues.adopting(self._objects))
            preparations.enter_context(monitor.installed())
            preparations.enter_context(self._frameworks).adapt()
            preparations.enter_context(self._watchdog.running())
            preparations.enter_context(patched())
            preparations.enter_context(Imports(self._adopting_import).installed())
            preparations.enter_context(_ignoring_interrupted_finalizers())
            preparations.enter_context(stdlib.ignoring_unawaited_coroutines(_is_after_run))
            preparations.callback(self._collect_coroutines)
            self.push(preparations.pop_all())
        return self

    def _candidates(self) -> list[object]:
        """Return the objects among which to look for what needs twins. A search of all objects can take a second."""
        # A real thread or a lifespan keeps objects to which no module of the user's leads.
        if any(bystanders()) or has_real_portal():
            return gc.get_objects()
        return [each for each, _, _ in self._objects]

    @contextlib.contextmanager
    def _adopting_import(self, spec: ModuleSpec) -> Iterator[None]:
        """Treat what the import in a ``with`` block creates like what has existed before the test."""
        is_application = spec.has_location and origin(spec.origin or "", spec.name) == "user"
        # The application's modules may hold objects of the present run.
        known = self._find_objects() if is_application else self._objects
        modules = set(sys.modules)
        threads = set(threading.enumerate())
        authors = _options.current.authors if is_application else ()
        if authors:
            _stores.note_author(authors[0])
        try:
            yield
        finally:
            if authors:
                _stores.note_author(None)
            self._frameworks.adapt()
            if is_application or any(is_users(sys.modules.get(it)) for it in set(sys.modules) - modules):
                self._adopt_new_objects(known)
                self._is_run_outdated |= not threads.issuperset(threading.enumerate())
            keys = _keys_among(self._objects)
            if {it[:2] for it in keys} != {it[:2] for it in self._keys}:
                self._keys = keys
                self._is_run_outdated = True

    def _adopt_new_objects(self, known: list[module_state.Found]) -> None:
        objects = self._find_objects()
        ids = {id(each) for each, _, _ in known}
        new = [entry for entry in objects if id(entry[0]) not in ids]
        candidates = [each for each, _, _ in new]
        twins.adopt_existing(candidates)
        self.enter_context(module_state.adopting(new, candidates))
        self.enter_context(self._queues.adopting(new))
        self._objects += new

    def _collect_coroutines(self) -> None:
        if self._has_ended_loop:
            gc.collect()

    @contextlib.contextmanager
    def tracing(self) -> Iterator[None]:
        """Let the runs in a ``with`` block find the parts of steps. Outside of one, they are faster."""
        if self._is_tracing:
            yield
            return
        self._is_tracing = True
        try:
            with monitor.tracing(self._packages.is_application):
                yield
        finally:
            self._is_tracing = False

    def run(
        self,
        seed: int,
        plan: Callable[[], FaultPlan],
        *,
        effects: Callable[[Simulation], Effects] | None = None,
        finds_escapes: bool = False,
    ) -> Run:
        """Run the test. It runs again if it has met something that the process was not prepared for."""
        __tracebackhide__ = True
        if finds_escapes and self._outside.needs_writes:
            effects = Effects
        while True:
            run = self._run(seed, plan(), effects, finds_escapes=finds_escapes)
            if self.first_pass is None and run.failure is None:
                self.first_pass = run
            self._outside.refuse_changed_collections()
            self._outside.check()
            if self._prepare_for(run):
                continue
            if not (run.is_endless and run.simulation.is_disturbed) or self._has_looked_for_file_locks:
                break
            # The actors may have locked a file on a path that the first run has not taken.
            self._has_looked_for_file_locks = True
            finds_escapes = True
        if run.is_endless and self._outside.has_woken_thread and not run.simulation.faults:
            raise self._outside.error("the test waits for a real thread") from None
        return run

    def try_real_time(self, seed: int) -> bool:
        """Begin the runs at the real time, if a run without faults passes only then. Return whether it does.

        What a fixture has signed may not be valid at another time.
        """
        __tracebackhide__ = True
        plan = functools.partial(FixedPlan, ())
        if self.run(seed, plan).failure is None:
            return False
        former = self._epoch
        self._epoch = math.ceil(time.time())
        if self.run(seed, plan).failure is None:
            return True
        self._epoch = former
        return False

    def _prepare_for(self, run: Run) -> bool:
        """Learn from a run what the test needs, and return whether the run should be repeated."""
        simulation = run.simulation
        has_failed = run.failure is not None
        must_repeat = self._frameworks.adapt() and has_failed
        if self._is_run_outdated:
            self._is_run_outdated = False
            self._outside.look_around(twins.leads_to_cluster)
            must_repeat = True
        # The compiled client refuses an object of a real cluster by itself.
        is_refused = isinstance(run.failure, ConfigError) or (simulation.has_foreign_object and has_failed)
        if is_refused and not self._adopts:
            self._adopts = must_repeat = True
            twins.adopt_existing(gc.get_objects())
        if simulation.reads_date and self._epoch == EPOCH:
            # The tokens and rows of fixtures carry the real time. A whole minute keeps the usual windows in place.
            self._epoch = 60 * math.ceil(time.time() / 60)
            must_repeat = True
        threads = simulation.scheduler.started.values()
        self._has_ended_loop |= any(thread.loop is not None and thread.endings for thread in threads)
        tasks = self._outside.tasks
        self.real_tasks.update(tasks[server] for server in simulation.real_servers & tasks.keys())
        return must_repeat

    def _run(
        self,
        seed: int,
        plan: FaultPlan,
        new_effects: Callable[[Simulation], Effects] | None,
        *,
        finds_escapes: bool,
    ) -> Run:
        __tracebackhide__ = True
        simulation = Simulation(
            seed, plan, self._seconds, functools.partial(ClientProcess, "the test", 0), self._epoch
        )
        simulation.cleanups.callback(self._resets.restore)
        simulation.cleanups.callback(self._queues.restore)
        simulation.cleanups.callback(setattr, self._watchdog, "scheduler", None)
        self._watchdog.scheduler = simulation.scheduler
        simulation.models = self._models
        simulation.on_open = twins.adopt if self._adopts else None
        run = Run(simulation, effects=new_effects and new_effects(simulation))
        if finds_escapes:
            self._outside.written = run.effects.written if run.effects else {}
            simulation.on_thread = Escapes(self._outside).watch_thread
        elif run.effects is not None:
            simulation.on_thread = functools.partial(sys.setprofile, run.effects.on_compiled_call)
        with contextlib.ExitStack() as tracing:
            if plan.has_parts or run.effects is not None:
                simulation.tracer = Tracer(simulation, self._packages, run.effects)
                tracing.enter_context(self.tracing())
            with _running(simulation):
                try:
                    self._note_failure(run, self._play)
                finally:
                    self._note_failure(run, self._tear_down)
        return run

    def _note_failure(self, run: Run, play: Callable[[Simulation], None]) -> None:
        __tracebackhide__ = True
        simulation = run.simulation
        try:
            play(simulation)
        except StuckError as stuck:
            raise _stuck(simulation, stuck.thread.name, site_of(stuck.frame)) from None
        except KeyboardInterrupt:
            if self._watchdog.has_interrupted:
                raise _stuck(simulation, "the test", self._watchdog.site) from None
            raise
        except BaseException as error:
            is_actors = error is simulation.scheduler.failure and not isinstance(error, UnfitTestError)
            if not (is_failure(error) or is_actors):
                raise
            if run.failure is None:
                run.failure = error
                run.waits = tuple(report.waits(simulation))
                run.foreign_wait = report.wait_outside_cluster(simulation) if run.is_endless else ""

    def _play(self, simulation: Simulation) -> None:
        __tracebackhide__ = True
        world = ActorWorld(simulation, self._resets)
        outcomes = simulation.outcomes
        fixtures.store(self._keys, world.client.kv)
        readings = Readings(self._case.test)
        outcomes.on_start = readings.keep_variables
        try:
            self._case.call(world)
            outcomes.filled += () if simulation.faults else readings.filled()
        finally:
            readings.release_variables()
        for actor in world.actors:
            has_begun = actor.name in simulation.thread_steps or actor.state != "running"
            outcomes.has_begun[actor.name] = has_begun or (outcomes.has_invariants and not simulation.steps)
        if world.actors and not simulation.steps:
            world.run()
        simulation.scheduler.check(simulation.scheduler.main)
        outcomes.mails = self._resets.count_mails()
        if (assertion := outcomes.unread_assertion()) is not None:
            assertion.add_note(
                "A failed assertion in a task fails the test, unless a later try succeeds or the test reads that "
                "job's failure."
            )
            raise assertion

    def _tear_down(self, simulation: Simulation) -> None:
        """Run the ends of the set-ups, after those of the actors."""
        __tracebackhide__ = True
        if self._case.setups:
            simulation.stop_actors()
            self._case.teardown.close()


def _keys_among(objects: list[module_state.Found]) -> list[fixtures.StoredKey]:
    clients = {id(it): it for it, _, _ in objects if is_a(it, ClientState) and not is_simulated(it)}
    return fixtures.stored_keys(clients.values())


def _is_after_run() -> bool:
    """Return whether the calling thread cleans up after a run, whose end has cut its coroutines short."""
    return (
        current.simulation.scheduler.is_over
        if current.thread
        else threading.current_thread() is threading.main_thread()
    )


def _stuck(simulation: Simulation, thread: str, site: Site | None) -> UnfitTestError:
    crashed = {it.thread.partition("/")[0]: None for it in simulation.events if it.effect == ("crashed", 0)}
    return UnfitTestError(
        f"seed {simulation.seed}: {thread} is stuck at {place_of(site)}: {report.source_of(site)}\n"
        "It waits or loops outside the simulation, as for a library's lock or for a real socket. Create such "
        "objects in the test or the actor, or replace them with a model"
        + "".join(f"\n{name} has crashed, which frees no lock that is not simulated" for name in crashed)
        + "".join(f"\n{escape}" for escape in simulation.escapes)
    )


def _variables_of(test: Any) -> object:
    """Return the variables of a test's module, which may not be listed in `sys.modules`."""
    return getattr(inspect.unwrap(test), "__globals__", None)


@contextlib.contextmanager
def _ignoring_interrupted_finalizers() -> Iterator[None]:
    """Keep Python from reporting the exceptions that the end of a run causes in finalizers."""
    previous_hook = sys.unraisablehook

    def hook(unraisable: sys.UnraisableHookArgs) -> None:
        if current.thread is not None:
            scheduler = current.simulation.scheduler
            # The test's failure is not lost, because the next step raises it again.
            if scheduler.is_over or unraisable.exc_value is scheduler.failure:
                return
        previous_hook(unraisable)

    sys.unraisablehook = hook
    try:
        yield
    finally:
        sys.unraisablehook = previous_hook


@contextlib.contextmanager
def _running(simulation: Simulation) -> Iterator[None]:
    """Make the calling thread the test's main thread, and clean up after the run."""
    scheduler = simulation.scheduler
    # The garbage collector would run finalizers at steps that depend on earlier runs.
    collects = gc.isenabled()
    gc.disable()
    become(simulation, scheduler.main)
    try:
        yield
    finally:
        become(simulation, None)
        disabled = logging.root.manager.disable
        logging.disable()
        try:
            simulation.close()
            stdlib.drop_queued_work(scheduler.started)
        finally:
            logging.disable(disabled)
            if collects:
                gc.enable()
