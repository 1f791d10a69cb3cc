"""Limits the threads of numeric libraries in workers, so that their total is the number of CPUs."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import sys

from coterie._base.system import libraries
from coterie._base.system.libraries import OPENMP, THREAD_LIMITS

# Python packages that load such a library.
_LOADERS = ("numpy", "scipy", "torch", "sklearn", "numexpr")
# An upper bound that exceeds any machine's CPU count. A larger number in a library's memory cannot be a thread count.
_SANE = 1 << 16
# Whether this process is a worker in which `announce` has set the variables.
_is_worker = False


def is_decided() -> bool:
    """Return whether the user has set the number of threads by an environment variable."""
    # In a worker the variables were set by `announce`, not by the user.
    return not _is_worker and any(name in os.environ for name in THREAD_LIMITS)


def announce(threads: int) -> None:
    """Limit the threads of each library that this process and its children load later; 0 sets no limit."""
    global _is_worker  # noqa: PLW0603 - it describes the process
    if threads:
        _is_worker = True
        os.environ.update(dict.fromkeys(THREAD_LIMITS, str(threads)))


def limit_openblas(threads: int) -> None:
    """Limit the threads of each OpenBLAS that is loaded; 0 sets no limit.

    A template calls this once for all its workers. OpenBLAS may then start all of its threads, which spin for a tenth
    of a second. But OpenBLAS stops them at the next fork, so the workers inherit only the limit.
    """
    if threads:
        for path in filter(_is_openblas, loaded()):
            _limit_openblas(path, threads)


def limit_others(threads: int) -> None:
    """Limit the threads of the loaded libraries other than OpenBLAS; 0 sets no limit.

    This is called in each worker after the fork, and not in the process that forks the workers, because these libraries
    may start threads that do not survive a fork.
    """
    if threads == 0:
        return
    paths = set(itertools.filterfalse(_is_openblas, loaded()))
    # An OpenBLAS that was built with OpenMP takes its number of threads from OpenMP.
    openmp = {path for path in paths if path.rsplit("/", 1)[1].startswith(OPENMP)}
    for path in openmp:
        import ctypes  # numeric packages have loaded it already

        # The limit applies to the parallel loops that this thread starts from now on.
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(path).omp_set_num_threads(ctypes.c_int(threads))
    # PyTorch's wheels contain an MKL that keeps the count from the program's `set_num_threads`, whatever OpenMP says.
    if (set_threads := getattr(sys.modules.get("torch"), "set_num_threads", None)) is not None:
        set_threads(threads)
    if paths != openmp:
        with contextlib.suppress(ImportError):
            import threadpoolctl  # type: ignore[import-not-found,import-untyped,unused-ignore]  # optional, and seldom needed

            threadpoolctl.threadpool_limits(threads)


def _is_openblas(path: str) -> bool:
    return "openblas" in path.rsplit("/", 1)[1]


def loaded() -> tuple[str, ...]:
    """Return the paths of the loaded libraries that may have threads of their own."""
    return _search(len(sys.modules)) if any(name in sys.modules for name in _LOADERS) else ()


@functools.lru_cache(1)
def _search(_module_count: int) -> tuple[str, ...]:
    """Search the loaded libraries. They are loaded by imports, so the result is cached by the number of modules."""
    return libraries.numeric()


def _limit_openblas(path: str, threads: int) -> None:
    """Limit OpenBLAS directly, because importing threadpoolctl takes ten times as long as starting a worker."""
    import ctypes  # numeric packages have loaded it already

    try:
        library = ctypes.CDLL(path)
    except OSError:
        return
    with contextlib.suppress(ValueError):  # the library does not export the variable
        # Write the variable directly. A forked process has no OpenBLAS threads yet, and calling OpenBLAS's function
        # would first start all of them.
        count = ctypes.c_int.in_dll(library, "blas_cpu_number")
        # A direct write may only lower the count. To increase it, call OpenBLAS's function below.
        if threads <= count.value <= _SANE:
            count.value = threads
            return
    # The wheels of NumPy and SciPy rename OpenBLAS's symbols.
    for prefix, suffix in itertools.product(("scipy_", ""), ("64_", "", "_64")):
        if (function := getattr(library, f"{prefix}openblas_set_num_threads{suffix}", None)) is not None:
            function(ctypes.c_int(threads))
            return
