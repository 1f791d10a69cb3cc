"""The native libraries and the files that this process has mapped."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Any

# Parts of the libraries' file names.
OPENMP = ("libgomp", "libiomp", "libomp")
#: The variables that OpenMP and the BLAS libraries read when they are loaded.
THREAD_LIMITS = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)
_LIBRARIES = ("openblas", "mkl_rt", "blis", "flexiblas", "vcomp", *OPENMP)


def numeric() -> tuple[str, ...]:
    """Return the paths, with forward slashes, of the loaded libraries that may have threads of their own."""
    if sys.platform == "win32":
        paths = _modules()
    else:
        paths = _images() if sys.platform == "darwin" else {path for path, _ in mapped_code()}
    return tuple(path for path in paths if any(name in path.rsplit("/", 1)[1] for name in _LIBRARIES))


def c_library() -> Any:
    """Return the C library that Python uses."""
    import ctypes  # numeric packages have loaded it already

    return ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None)


def mapped_code() -> list[tuple[str, str]]:
    """Return the path and address range of the code of each such library in this process, as Linux lists them."""
    with open("/proc/self/maps", "rb", buffering=0) as file:  # noqa: PTH123 - pathlib loads slowly
        maps = os.fsdecode(file.read())
    # A program with SciPy has thousands of lines, and searching the text is much faster than splitting it.
    lines = {}
    for name in _LIBRARIES:
        end = 0
        while (position := maps.find(name, end)) >= 0:
            start = maps.rfind("\n", 0, position) + 1
            end = maps.index("\n", position)
            lines[start] = maps[start:end]
    code = [line for line in lines.values() if "xp " in line and "/" in line]
    return [(line[line.index("/") :], line.partition(" ")[0]) for line in code]


def _images() -> set[str]:
    """Return the paths of the libraries that macOS's dynamic linker has loaded into this process."""
    import ctypes  # numeric packages have loaded it already

    linker = ctypes.CDLL(None)
    name = linker._dyld_get_image_name  # noqa: SLF001 - a public function of macOS
    name.restype = ctypes.c_char_p
    name.argtypes = [ctypes.c_uint32]
    paths = (name(index) for index in range(linker._dyld_image_count()))  # noqa: SLF001 - the same
    return {path.decode(errors="replace") for path in paths if path and b"/" in path}


if sys.platform == "win32":
    # The number of characters in the longest path.
    _PATH_MAX = 1 << 15

    def _modules() -> set[str]:
        """Return the paths of the libraries that Windows has loaded into this process, in lower case."""
        import ctypes  # numeric packages have loaded it already
        from ctypes.wintypes import BOOL, DWORD, HANDLE, LPVOID, LPWSTR  # the same

        from coterie._base.system import win32  # it needs ctypes

        list_modules = win32.declare(
            win32.kernel32,
            "K32EnumProcessModules",
            BOOL,
            HANDLE,
            LPVOID,
            DWORD,
            LPVOID,
        )
        get_path = win32.declare(win32.kernel32, "GetModuleFileNameW", DWORD, HANDLE, LPWSTR, DWORD)
        needed = DWORD(4096)
        while True:
            modules = (HANDLE * (needed.value // ctypes.sizeof(HANDLE)))()
            list_modules(win32.CURRENT_PROCESS, modules, ctypes.sizeof(modules), ctypes.byref(needed))
            if needed.value <= ctypes.sizeof(modules):
                break
        path = ctypes.create_unicode_buffer(_PATH_MAX)
        paths = set()
        for module in filter(None, modules):
            with contextlib.suppress(OSError):  # it has been unloaded
                get_path(module, path, _PATH_MAX)
                paths.add(path.value.replace("\\", "/").lower())
        return paths


def mapped_path(address: int) -> str | None:
    """Return the current path of the file that is mapped at `address`, as Linux lists it; None on other systems."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError), open("/proc/self/maps", "rb") as maps:  # noqa: PTH123 - pathlib loads slowly
            for line in maps:
                start, end = line.partition(b" ")[0].split(b"-")
                if int(start, 16) <= address < int(end, 16):
                    return os.fsdecode(line.split(maxsplit=5)[-1].removesuffix(b"\n"))
    return None


def stat_mapped_file(path: str) -> os.stat_result:
    """Return the status of a mapped file. Raise `OSError` if it cannot be mapped again, like a temporary file on Windows."""
    if sys.platform == "win32":
        with open(path, "rb") as file:  # noqa: PTH123 - pathlib loads slowly
            return os.fstat(file.fileno())
    else:
        return os.stat(path)  # noqa: PTH116 - as above
