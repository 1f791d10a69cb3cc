"""A joblib backend that runs scikit-learn and other joblib programs on a Coterie pool.

Examples
--------
>>> import joblib
>>> import coterie.joblib
>>> coterie.joblib.register()
>>> with joblib.parallel_config(backend="coterie", n_jobs=2):
...     print(joblib.Parallel()(joblib.delayed(pow)(number, 2) for number in range(5)))
[0, 1, 4, 9, 16]
"""

from __future__ import annotations

import functools
import io
import numbers
import operator
import pickle
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from joblib._memmapping_reducer import (  # type: ignore[import-untyped]
    TemporaryResourcesManager,
    _get_backing_memmap,
    get_memmapping_reducers,
)
from joblib.parallel import (  # type: ignore[import-untyped]
    AutoBatchingMixin,
    FallbackToBackend,
    ParallelBackendBase,
    SequentialBackend,
    register_parallel_backend,
)

from coterie._base.durations import in_seconds
from coterie._base.inspection.frames import callers
from coterie._base.system import refuse_on_windows
from coterie._base.warning import warn_caller
from coterie._distributed import choice
from coterie._pool import cpus
from coterie._pool.executor import as_in_futures
from coterie._pool.functions import Dumper
from coterie._pool.mapped_files import find_file
from coterie._pool.options import LOKY, Conventions
from coterie._pool.pool import Pool, runtime_of
from coterie._pool.results import AsyncResult
from coterie._pool.reusable import WorkerOptions, Workers, idle
from coterie._pool.shared_copies import Key, SharedCopies
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.pickler import Pickler
from coterie._serialization.reducing import Reduced, Reducers, UnpickledAsCall
from coterie._serialization.settings import calls
from coterie._serialization.settings.named import Selection, parse_selection
from coterie._serialization.settings.snapshots import include_packages
from coterie.exceptions import ConfigError, StoppedError, WorkerDiedError

if TYPE_CHECKING:
    from coterie._distributed.pool_core import Pickle
    from coterie._pool.shared_copies import Array

__all__ = ["CoterieBackend", "register"]


def register(
    name: str = "coterie", *, make_default: bool = False, settings: bool | Iterable[str] = True
) -> None:
    """Register the backend with joblib.

    Parameters
    ----------
    name : str, default "coterie"
        The backend's name in ``joblib.parallel_config(backend=…)`` and ``joblib.Parallel(backend=…)``.
    make_default : bool, default False
        Whether to make this the default backend of joblib.
    settings : list of str, optional
        The `settings` of the calls that give none in ``joblib.parallel_config``. See `CoterieBackend`.

    Examples
    --------
    >>> import coterie.joblib
    >>> coterie.joblib.register()
    """
    selection = parse_selection(settings)
    create = CoterieBackend if selection is True else functools.partial(CoterieBackend, settings=selection)
    register_parallel_backend(name, create, make_default=make_default)
    _include_callers()


def _include_callers() -> None:
    """Count the callers that import this module as the program, even if they are installed."""
    for frame in callers(sys._getframe()):  # noqa: SLF001 - documented, despite its name
        variables = frame.f_globals
        names = frame.f_code.co_names
        if (
            "coterie" in variables
            or variables.get("register") is register
            or __name__ in names
            or "CoterieBackend" in names
        ):
            include_packages([str(variables.get("__name__"))])


# joblib's default for `max_nbytes`.
_MAX_NBYTES = 1 << 20
# These settings are passed on to the pool if it runs on a cluster.
_OF_CLUSTERS = ("engine", "resources", "retries")
# How many times a call on a cluster runs again after its worker has died, as with Dask's backend.
_RETRIES = 3
# The maximum number of large arguments that are cached on a cluster for later calls.
_KEPT = 16
# Seconds after which idle workers exit, unless `idle_worker_timeout` is given. It is the same with loky.
_IDLE_TIMEOUT = 300.0


class _MappedFiles:
    """Decides which arrays workers map from files, and writes these files, as joblib's own backends do."""

    def __init__(self, max_nbytes: float | None, temp_folder: str | None, mmap_mode: str | None) -> None:
        # joblib passes these settings even if the user did not set them. So assume that the user wants
        # memory-mapped files only if a setting differs from its default.
        wants_files = (max_nbytes, temp_folder, mmap_mode) != (_MAX_NBYTES, None, "r")
        self._largest = max_nbytes if wants_files and max_nbytes is not None else float("inf")
        self._copies = SharedCopies(lambda: None)  # until `use` is called
        # The large arrays that were already sent. They are not checked for changes again, because joblib's
        # own backends also assume that an array does not change during a joblib call.
        self.sent: set[Key] = set()
        # The manager starts a process that removes the files after a crash, so create it only for files.
        self._directories = TemporaryResourcesManager(temp_folder) if wants_files else None
        reducers, _ = get_memmapping_reducers(
            temp_folder_resolver=self._directories and self._directories.resolve_temp_folder_name,
            max_nbytes=max_nbytes if wants_files else None,
            mmap_mode=mmap_mode,
            unlink_on_gc_collect=False,
        )
        self._reducers: Reducers = {kind: self._choose(reduce) for kind, reduce in reducers.items()}

    def use(self, pool: Pool) -> None:
        """Begin a joblib call, whose arrays are sent through the shared memory of `pool`."""
        self.sent.clear()
        self._copies = runtime_of(pool).copies
        # Keep the shared copies of arrays even while the pool is idle. joblib submits only a few calls at a
        # time, so the pool may run out of work between two calls that use the same array.
        self._copies.keep(True)

    def _choose(self, reduce: Callable[[Array], Reduced]) -> Callable[[Array], Reduced]:
        def chosen(array: Array) -> Reduced:
            mapped = _get_backing_memmap(array)
            if mapped is None:
                if array.nbytes > self._largest and not array.dtype.hasobject:
                    return reduce(array)
            # Changes to a copy-on-write mapping (mode "c") are not in its file, so workers cannot map that file.
            elif mapped.mode != "c" and find_file(mapped) is not None:
                is_fortran = mapped.ndim > 1 and mapped.flags.f_contiguous
                is_in_order = array.flags.f_contiguous if is_fortran else array.flags.c_contiguous
                # joblib's reducer scrambles a view whose memory order differs from the file's, or that has negative
                # strides.
                return reduce(array) if is_in_order else _reduce_view(array, mapped)
            # Share the array the first time it is sent, because many calls are likely to use the same array,
            # such as the training samples.
            shared = self._copies.reduce_array(array, at_once=True)
            return shared or array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)

        return chosen

    def dump(self, call: Callable[[], object]) -> tuple[bytes, list[pickle.PickleBuffer]]:
        """Return the pickle of a call, and separately the buffers of its in-memory arrays."""
        file = io.BytesIO()
        buffers = list[pickle.PickleBuffer]()
        with self._copies.unchanged(self.sent) as sent:
            Pickler(file, buffers.append, self._reducers).dump(call)
        self.sent |= sent
        return file.getvalue(), buffers

    def remove(self) -> None:
        """Remove the files, and release the shared memory. Processes that have mapped a file keep its contents."""
        self._copies.keep(False)
        if self._directories is not None:
            self._directories._clean_temporary_resources(allow_non_empty=True)  # noqa: SLF001 - as joblib's own backends do


def _reduce_view(array: Array, mapped: Any) -> Reduced:
    """Reduce a view of an ``np.memmap`` to its position in the file."""
    import numpy as np  # joblib works without it

    first, start = (each.__array_interface__["data"][0] for each in (array, mapped))
    mode = "r+" if mapped.mode == "w+" else mapped.mode
    file = UnpickledAsCall(np.memmap, mapped.filename, "u1", mode, mapped.offset, mapped.nbytes)
    return np.ndarray, (array.shape, array.dtype, file, first - start, array.strides)


class _MemmappedCall:
    """A call that is pickled for a worker with joblib's rules for arrays."""

    def __init__(self, call: Callable[[], object], files: _MappedFiles, version: calls.Version) -> None:
        self._version = version
        self._call = call
        self._files = files
        self._reduced: Reduced | None = None

    def __reduce__(self) -> Reduced:
        # Cache the result, because the pool pickles a function a second time if the first pickle mentions
        # `__main__`. For example, scikit-learn's warning filters cause this.
        if self._reduced is None:
            data, buffers = self._files.dump(self._call)
            self._reduced = functools.partial, (calls.run_call, self._version, data, *buffers)
        return self._reduced

    def __call__(self) -> object:
        return self._call()


class _ClusterPool(Pool):
    """The pool of a joblib call on a cluster."""

    _conventions = Conventions(call=LOKY.call, inherits_state=True)


class _SentOnce:
    """Replaces the large arguments of calls on a cluster by pickles that the pool sends only once."""

    def __init__(self) -> None:
        # Maps an argument's id to the argument and its pickle. The argument is kept alive so that its id is not reused.
        # The most recently used entry is last.
        self._kept: dict[int, tuple[object, Pickle]] = {}
        self._dump = Dumper(WorkerNamespace())

    def changed(self, batch: Any) -> Any:
        """Replace the large arguments of a joblib batch in place, and return the batch."""
        sent = self._sent
        batch.items = [
            (sent(function), tuple(map(sent, args)), {name: sent(one) for name, one in keywords.items()})
            for function, args, keywords in batch.items
        ]
        return batch

    def _sent(self, argument: object) -> object:
        from coterie._distributed.pool_core import Pickle  # seldom needed

        if (kept := self._kept.pop(id(argument), None)) is None:
            try:
                kept = argument, Pickle(self._dump.function(argument)[0])
            except Exception:  # noqa: BLE001 - the pool reports the error
                return argument
            if not kept[1].is_large:
                return argument
        self._kept[id(argument)] = kept
        if len(self._kept) > _KEPT:
            del self._kept[next(iter(self._kept))]
        return kept[1]


class CoterieBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """A joblib backend that runs calls in the worker processes of a :class:`coterie.Pool`.

    As with loky, the workers are new interpreters. The next joblib call reuses them if its options and named settings
    have the same values. They exit after 300 idle seconds, or after ``idle_worker_timeout``.
    Nested parallel calls run in threads.

    Notes
    -----
    A worker imports your modules again. With ``settings=["shop.config", "shop.flags.DRY_RUN"]`` in
    ``joblib.parallel_config``, it then gets the current values of exactly those modules or globals. With
    ``settings=[]``, it keeps the values of its own import. Without `settings`, the call raises `ConfigError` if the
    program has changed a setting: data to which every import gives the same value, other than None or an empty
    container. Other globals, such as a start time, a memo or a lazily loaded model, are each process's own, as with
    loky. A change of a named setting starts new workers, so that no cache outlives it.

    With ``fork=True``, the workers inherit everything instead, including connections. A module that cannot be
    imported twice needs that.

    Large arrays reach the workers through shared memory, as ordinary arrays. Each array is copied once per
    joblib call. As with joblib's own backends, do not modify an array until that call returns.

    An ``np.memmap`` arrives mapped to the same file, unless it is copy-on-write or its file is gone. If you set
    `max_nbytes`, `mmap_mode` or `temp_folder`, large arrays arrive as memmaps too.

    To run the calls on a Dask or Ray cluster, pass `engine`, and optionally `resources` and `retries` (3 by default),
    to ``joblib.parallel_config``. `n_jobs` then defaults to as many calls as the cluster can run, and memmaps are
    copied.

    Examples
    --------
    >>> import joblib
    >>> from coterie.joblib import CoterieBackend
    >>> joblib.Parallel(n_jobs=2, backend=CoterieBackend())(joblib.delayed(len)(text) for text in ["a", "bc"])
    [1, 2]
    """

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True

    _pool: Pool | None = None
    _workers: Workers | None = None
    _files: _MappedFiles | None = None
    _sent_once: _SentOnce | None = None
    _version: calls.Version | None = None
    _warnings: frozenset[str] = frozenset()

    # This reference keeps the connection to a cluster open between two joblib calls.
    _engine: object = None
    _of_cluster: Mapping[str, Any] = {}

    @property
    def default_n_jobs(self) -> int:
        """The default value of `n_jobs`."""
        return 1 if self.backend_kwargs.get("engine") is None else -1

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of workers for a value of `n_jobs`."""
        engine = self._of_cluster.get("engine", self.backend_kwargs.get("engine"))
        count = self._count(n_jobs, engine)
        return count if engine is None else max(count, 2)  # with 1, joblib would not use the engine

    def _count(self, n_jobs: int | None, engine: object) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        n_jobs = n_jobs or self.default_n_jobs
        if n_jobs < 0 and engine is not None:
            opened = choice.opened(engine)
            self._engine = opened
            return max(opened.size + 1 + n_jobs, 1)
        # As in joblib, -1 means all CPUs, and -2 all but one.
        return n_jobs if n_jobs > 0 else max(cpus.available() + 1 + n_jobs, 1)

    def configure(
        self,
        n_jobs: int = 1,
        parallel: object = None,
        prefer: str | None = None,  # noqa: ARG002 - joblib's own signature
        require: str | None = None,  # noqa: ARG002
        initializer: Callable[..., object] | None = None,
        initargs: tuple[object, ...] = (),
        max_nbytes: float | None = _MAX_NBYTES,
        temp_folder: str | None = None,
        mmap_mode: str | None = "r",
        **settings: Any,
    ) -> int:
        """Prepare the workers, and return their number."""
        given = self.backend_kwargs | settings
        cluster = {name: given[name] for name in _OF_CLUSTERS if given.get(name) is not None}
        self._of_cluster = cluster
        selection = _select_settings(given)
        wants_fork = _wants_fork(given)
        asked = n_jobs
        n_jobs = self._count(n_jobs, cluster.get("engine"))
        if n_jobs == 1 and not cluster:
            # Run a single job in this process, as joblib's own backends do.
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        self.parallel = parallel
        initializer = initializer or self.backend_kwargs.get("initializer")
        initargs = initargs or self.backend_kwargs.get("initargs", ())
        threads = self.inner_max_num_threads
        if cluster:
            # If all CPUs were requested, the pool gets no fixed size, so that it grows with the cluster.
            size = None if asked in (None, -1) else n_jobs
            options = {"blas_threads": threads, "retries": _RETRIES, "settings": selection} | cluster
            self._connect = functools.partial(_ClusterPool, size, initializer, initargs, **options)
            self._pool = self._connect()
            self._sent_once = _SentOnce()
            core = runtime_of(self._pool).backend.cluster
            self._engine = core and core.engine
            return self.effective_n_jobs(asked)
        # These are the variables that joblib sets in loky's workers.
        environment = self._prepare_worker_env(n_jobs)
        wanted = WorkerOptions(
            n_jobs,
            threads,
            initializer,
            initargs,
            environment,
            _idle_timeout(given),
            wants_fork,
            selection,
        )
        self._files = _MappedFiles(max_nbytes, temp_folder, mmap_mode)
        self._version = None
        _include_callers()
        # All `Parallel` objects in a `parallel_config` block share this backend, and their calls may overlap.
        if self._workers is not None:
            idle.keep(self._workers)
        self._workers = idle.take(wanted)
        self._start()
        return n_jobs

    def _start(self) -> None:
        """Start the workers, unless they are running. They count as idle until a call begins."""
        if self._workers is None:
            self._pool = self._connect()
        else:
            self._pool = self._workers.acquire()
            self._workers.release()

    def submit(
        self, func: Callable[[], object], callback: Callable[[Any], None] | None = None
    ) -> AsyncResult[object]:
        """Run `func` in a worker; `callback` gets the argument for :meth:`retrieve_result_callback`."""
        if self._pool is None:
            raise StoppedError("this joblib call has ended and accepts no more tasks")
        done = callback or (lambda _: None)
        if self._files is not None and self._workers is not None:
            if self._version is None:
                pool, self._version = self._workers.share_settings(self._pool)
                if pool is not self._pool:
                    self._pool = pool
                    self._files.use(pool)
            on_result = functools.partial(self._finish_batch, self._workers.publisher, done)
            return self._pool.apply_async(
                _MemmappedCall(func, self._files, self._version),
                (),
                {},
                on_result,
                lambda error: done((None, error)),
            )
        # On a cluster, pass the batch as an argument, because only arguments are searched for `_SentOnce` pickles.
        batch = func if self._sent_once is None else self._sent_once.changed(func)
        return self._pool.apply_async(
            operator.call, [batch], {}, lambda value: done((value, None)), lambda error: done((None, error))
        )

    def _finish_batch(self, publisher: calls.Publisher, done: Callable[[Any], None], reply: Any) -> None:
        value, report = reply
        if report is not None:
            self._warnings = self._warnings.union(publisher.read_report(report))
        done((value, None))

    def start_call(self) -> None:
        """Begin a joblib call. Drop the cached pickles, because arguments may have changed since an earlier call."""
        self._sent_once = self._sent_once and _SentOnce()
        if self._workers is not None and self._files is not None:
            self._pool = self._workers.acquire()
            self._files.use(self._pool)
            self._version = None

    def stop_call(self) -> None:
        """End a joblib call. From now on its workers are idle, also inside ``with Parallel()``."""
        if self._workers is not None:
            self._workers.release()
            self._warnings = self._warnings.union(self._workers.publisher.review_cost())
        problems = self._warnings
        self._warnings = frozenset()
        for problem in sorted(problems):
            warn_caller(problem)

    def retrieve_result_callback(self, out: tuple[object, BaseException | None]) -> Any:
        """Return the result of a call, or raise its exception."""
        value, error = out
        if error is not None:
            raise as_in_futures(error) if type(error) is WorkerDiedError else error
        return value

    def terminate(self) -> None:
        """Finish with these settings, and keep the workers for the next joblib call."""
        self._version = None
        if self._files is not None:
            self._files.remove()
        if self._workers is not None:
            idle.keep(self._workers)
        elif self._pool is not None:
            self._pool.terminate()
        self._pool = None
        self._workers = None
        self._files = None
        self._sent_once = None
        self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Terminate the workers and all running calls."""
        pool = self._pool
        self._pool = None
        self._version = None
        if pool is not None:
            _abort_pool(pool)
        if ensure_ready and pool is not None:
            self._start()
        else:
            self.terminate()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self._pool or 'no pool'}>"


def _abort_pool(pool: Pool) -> None:
    """Terminate a pool. Also kill the subprocesses that its running calls have started, as loky does."""
    if (observed := runtime_of(pool).observed_calls) is not None:
        observed.job.kill_runners(None)
    pool.terminate()


def _select_settings(given: Mapping[str, Any]) -> Selection:
    """Return the setting `settings`."""
    selection = parse_selection(given.get("settings", True))
    if given.get("fork") and selection is not True:
        raise ConfigError(
            f"forked workers inherit all settings: leave out fork=True or settings={given['settings']}"
        )
    return selection


def _wants_fork(given: Mapping[str, Any]) -> bool:
    """Return the setting `fork`."""
    if not given.get("fork"):
        return False
    if given.get("engine") is not None:
        raise ConfigError("the workers of a cluster cannot be forked: leave out fork= or engine=")
    refuse_on_windows("fork=True", "set up each worker in an initializer=")
    return True


def _idle_timeout(given: Mapping[str, Any]) -> float:
    """Return the seconds after which idle workers exit."""
    seconds = in_seconds(given.get("idle_worker_timeout"))
    if seconds is None:
        return _IDLE_TIMEOUT
    if not isinstance(seconds, numbers.Real) or not float(seconds) >= 0:
        raise ConfigError(f"idle_worker_timeout must be 0 or more seconds, not {seconds!r}")
    return min(float(seconds), threading.TIMEOUT_MAX)


def __dir__() -> list[str]:
    return sorted(__all__)
