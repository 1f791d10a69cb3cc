"""Ends OpenMP's idle threads before a fork, because a child would wait for them forever.

GNU's libgomp has a pool of threads for each thread that has run a parallel loop, and a child can reach only the pool of
the thread that forked it. OpenMP 5's soft pause ends the caller's pool and keeps all settings and locks, and the next
loop starts a new pool: see `gomp_pause_host` in libgomp's ``team.c``.

LLVM's and Intel's runtimes have no safe way. Their soft pause keeps the threads, and their hard pause discards the
program's OpenMP settings. They can restart themselves in a child, but that discards the locks that libraries such as
OpenBLAS have created, and scikit-learn turns it off: see `__kmp_atfork_child` in LLVM's ``z_Linux_util.cpp``.
"""

from __future__ import annotations

import sys

# `omp_pause_soft` in ``omp.h``.
_PAUSE_SOFT = 1
# Numba loads this module when it starts to use OpenMP. From then on, its parallel loops kill a direct child.
_NUMBA_LAYER = "numba.np.ufunc.omppool"


def pause(path: str) -> bool:
    """End this thread's pool in the loaded runtime at `path`. Return whether a child of this thread can use the runtime.

    A thread that came from a fork must not call this, because it would wait for the threads of the parent's pool.
    """
    if _NUMBA_LAYER in sys.modules:
        return False
    import ctypes  # numeric packages have loaded it already

    try:
        runtime = ctypes.CDLL(path)
    except OSError:  # the file has been deleted
        return False
    # LLVM's runtime can be installed as libgomp, so the file's name proves nothing. libgomp can pause since GCC 9.
    if hasattr(runtime, "__kmpc_fork_call") or not hasattr(runtime, "omp_pause_resource_all"):
        return False
    return bool(runtime.omp_pause_resource_all(_PAUSE_SOFT) == 0)  # it fails inside a parallel loop
