"""Carries the program's `settings` with calls to workers that outlive a change of them, as joblib's do."""

from __future__ import annotations

import linecache
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from coterie._base.system.workers import CAN_FORK
from coterie._serialization.settings.comparison import Expected, Policy, create_digester, read_expected
from coterie._serialization.settings.digests import Digester, Variable
from coterie._serialization.settings.named import Selection
from coterie._serialization.settings.receiver import Receiver
from coterie._serialization.settings.snapshots import Recorder, Snapshot
from coterie.exceptions import ConfigError

#: Only this process and its forks have this value.
PROCESS_TOKEN = os.urandom(8)
# Restarts get a warning once they have taken this many seconds more than the calls. One `Parallel` call counts for at most
# `_EXCESS_MAX`, so that a single large change gets none, and has `_FREE_SECONDS`, which joblib itself takes.
_EXCESS_LIMIT = 0.5
_EXCESS_MAX = 0.2
_FREE_SECONDS = 0.01
_REMEDY = "Set these in an initializer=, pass them as arguments, or give fork=True to joblib.parallel_config."
_RESTART_WARNING = (
    "Each change of a named setting starts new workers, which takes longer than the calls. "
    "Pass a value that changes often as an argument, and leave it out of settings=[…]."
)


class Version(NamedTuple):
    """The pickle of a snapshot and of the program's digests. Its number changes only if a setting does, and is 0 for a clean start."""

    number: int
    pickled: Any


class Report(NamedTuple):
    """What a worker returns with the result of a call."""

    problems: list[str]
    #: The seconds that applying the settings has taken, less those of the call.
    excess: float
    #: The variables that are each process's own, so that the program need not read them again.
    own_variables: set[Variable]


class _Excess:
    """The seconds that an overhead has taken more than the calls."""

    #: Those of the current `Parallel` call.
    new = 0.0
    _total = 0.0

    def review(self) -> bool:
        """End a `Parallel` call, and return whether the overhead deserves a warning."""
        self._total = max(self._total + min(self.new - _FREE_SECONDS, _EXCESS_MAX), 0)
        self.new = 0.0
        return self._total >= _EXCESS_LIMIT


class Publisher:
    """Numbers the snapshots for one pool. If `selection` is False, its version is empty."""

    def __init__(self, selection: Selection, policy: Policy, *, forks: bool) -> None:
        self._forks = forks
        self._policy = policy
        self._selection = selection
        self._specs: dict[str, object] = {}
        self._recorder = self._create_recorder()
        self._digester: Digester | None = None
        self._own_variables: set[Variable] = set()
        self._lock = threading.Lock()
        self._snapshot: Snapshot | None = None
        self._expected: Expected | None = None
        self._version = Version(0, b"")
        self._reported: set[str] = set()
        #: Whether the workers can take over other globals only by being replaced.
        self.are_workers_bound = False
        #: Whether the program's globals have changed while they were.
        self.are_workers_stale = False
        self._restarting = _Excess()
        self._is_cost_reported = False
        # When a change of a setting has replaced the workers, until one of the new ones reports.
        self._restart_time: float | None = None

    def _create_recorder(self) -> Recorder:
        return Recorder(self._selection if isinstance(self._selection, tuple) else ())

    def publish(self) -> Version:
        """Return the settings as they are now."""
        if self._selection is False:
            return self._version
        with self._lock:
            snapshot = self._recorder.take_snapshot()
            if self._snapshot is None or snapshot.own_modules != self._snapshot.own_modules:
                self._digester = None
            if self._digester is None:
                self._specs = {
                    name: _read_spec(name) for name in (*snapshot.own_modules, *snapshot.modules)
                } | self._specs
                # Forked workers are replaced after any change, but only a setting matters to the others.
                self._digester = create_digester(snapshot, follows_code=self._forks)
            self._digester.ignore(self._own_variables)
            expected = (
                read_expected(snapshot, self._digester, self._policy) if self._selection is True else None
            )
            if (snapshot, expected) != (self._snapshot, self._expected):
                if self.are_workers_bound and self._snapshot is not None:
                    current = _list_globals(snapshot, expected)
                    earlier = _list_globals(self._snapshot, self._expected).items()
                    self.are_workers_stale |= any(current.get(name) != each for name, each in earlier)
                self._snapshot = snapshot
                self._expected = expected
                self._version = Version(self._version.number + 1, pickle.dumps((snapshot, expected)))
            return self._version

    def note_restart(self) -> None:
        """Note that the workers are about to be replaced, because they are stale."""
        self._restart_time = time.monotonic()

    def read_report(self, report: Report) -> list[str]:
        """Return the warnings that a worker's report calls for."""
        self._own_variables |= report.own_variables
        self._restarting.new += report.excess
        if self._restart_time is not None:  # the wait for this report, without its call
            self._restarting.new += time.monotonic() - self._restart_time + report.excess
            self._restart_time = None
        problems = set(report.problems) - self._reported
        self._reported |= problems
        return list(problems)

    def review_cost(self) -> list[str]:
        """End a `Parallel` call. Return a warning, once, if restarts keep costing more than the calls."""
        if self._is_cost_reported or self._selection is True or not self._restarting.review():
            return []
        self._is_cost_reported = True
        return [_RESTART_WARNING]

    def detect_reload(self) -> bool:
        """Return whether a module has been reloaded, which gives it a new spec. If so, forget the old source."""
        with self._lock:
            if all(_read_spec(name) is spec for name, spec in self._specs.items() if name in sys.modules):
                return False
            linecache.checkcache()
            self._specs = {}
            self._own_variables = set()
            self._digester = None
            self._recorder = self._create_recorder()
            return True


def _list_globals(snapshot: Snapshot, expected: Expected | None) -> Mapping[str, object]:
    return snapshot.modules if expected is None else expected.digests


def _read_spec(module: str) -> object:
    return getattr(sys.modules.get(module), "__spec__", None)


class _Worker:
    """The state of this process, if it is a worker."""

    receiver: Receiver
    number = 0
    is_forked = False


def initialize_worker(
    version: Version, program: bytes, initializer: Callable[..., object] | None, *arguments: object
) -> None:
    """Apply the first settings, and call the user's initializer. `program` is `PROCESS_TOKEN` of the sender."""
    if not version.number:
        if initializer is not None:
            initializer(*arguments)
        return
    snapshot, expected = pickle.loads(version.pickled)
    _Worker.number = version.number
    _Worker.is_forked = program == PROCESS_TOKEN
    _Worker.receiver = Receiver(snapshot, _REMEDY, None if _Worker.is_forked else expected)
    if _Worker.is_forked:
        _Worker.receiver.assume_applied()
    with _Worker.receiver.initializing():
        if initializer is not None:
            initializer(*arguments)


def run_call(version: Version, pickled: bytes, *buffers: Any) -> tuple[object, Report | None]:
    """Run a pickled call with its settings. Return its result, and a report if it has settings."""
    if not version.number:
        return pickle.loads(pickled, buffers=buffers)(), None
    receiver = _Worker.receiver
    receiver.refusal = None
    start = time.thread_time()
    if version.number != _Worker.number:
        receiver.update(*pickle.loads(version.pickled))
        _Worker.number = version.number
    applying = time.thread_time() - start
    call = _load_call(pickled, buffers)
    receiver.set_up_frameworks()
    start = time.monotonic()
    try:
        result = call()
    except Exception as error:
        for problem in receiver.take_problems():
            error.add_note(problem)
        raise
    if receiver.refusal is not None:
        raise receiver.refusal
    excess = applying - (time.monotonic() - start)
    return result, Report(receiver.take_problems(), excess, receiver.take_own_variables())


def _load_call(pickled: bytes, buffers: tuple[Any, ...]) -> Any:
    try:
        with _Worker.receiver.importing(is_news=False):
            return pickle.loads(pickled, buffers=buffers)
    except (Exception, SystemExit) as error:
        names = [frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)]
        is_of_import = isinstance(error, ImportError) or "<module>" in names
        if CAN_FORK and is_of_import and not _Worker.is_forked and error is not _Worker.receiver.refusal:
            raise ConfigError(
                f"the workers cannot import the calls' modules again ({type(error).__name__}: {error}): move that step "
                "out of the import, or give fork=True to joblib.parallel_config"
            ) from error
        raise
