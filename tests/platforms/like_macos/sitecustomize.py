"""Makes Linux resemble macOS in each Python that has this directory on its PYTHONPATH: `make test-like-macos`.

Coterie, its tests and multiprocessing take their branches for macOS, so workers are spawned. They find no /proc and
none of Linux's own functions. Compiled code and other libraries still see Linux, because they were built for it.
"""

import ctypes
import errno
import functools
import os
import resource
import sys
import time

LINUX_DIRECTORIES = ("/proc/", "/sys/", "/dev/shm/")
LINUX_NAMES = {
    os: ("fdatasync", "memfd_create", "pidfd_open", "pipe2", "posix_fallocate", "sched_getaffinity"),
    resource: ("prlimit",),
    time: ("CLOCK_BOOTTIME",),
}


def get_package(frame):
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def sees_macos(frame):
    package = get_package(frame)
    if package in ("coterie", "multiprocessing"):
        return True
    is_library = package in sys.stdlib_module_names or "site-packages" in frame.f_code.co_filename
    return not is_library


def replace_platform():
    """Make `sys.platform` depend on the code that reads it."""

    def get_attribute(name):
        if name != "platform":
            raise AttributeError(f"module 'sys' has no attribute {name!r}")
        return "darwin" if sees_macos(sys._getframe(1)) else "linux"

    sys.__getattr__ = get_attribute
    del sys.platform


def refuse_linux_path(path, frame):
    """Raise `FileNotFoundError` for a path that macOS lacks, unless a library such as psutil asks for it."""
    if not isinstance(path, (str, bytes, os.PathLike)):
        return
    if not f"{os.fsdecode(path)}/".startswith(LINUX_DIRECTORIES):
        return
    while frame.f_back is not None and get_package(frame) in sys.stdlib_module_names:
        frame = frame.f_back
    if sees_macos(frame) and frame.f_code is not list_images.__code__:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def hide_linux_directories():
    def audit(event, arguments):
        if event in {"open", "os.listdir", "os.scandir"}:
            refuse_linux_path(arguments[0], sys._getframe().f_back)

    # `os.stat` has no audit event.
    @functools.wraps(os.stat)
    def stat(path, **options):
        refuse_linux_path(path, sys._getframe().f_back)
        return stat.__wrapped__(path, **options)

    sys.addaudithook(audit)
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        functions.add(stat)
    stat.__module__ = "os"  # for pickle
    os.stat = stat


def remove_linux_names():
    for module, names in LINUX_NAMES.items():
        for name in names:
            vars(module).pop(name, None)
    if hasattr(os, "process_cpu_count"):
        os.process_cpu_count = os.cpu_count


def list_images():
    with open("/proc/self/maps", "rb") as maps:  # noqa: PTH123 - tests check that pathlib is not imported
        return sorted({line[line.index(b"/") : -1] for line in maps if b".so" in line})


def add_dynamic_linker():
    """Supply the functions with which macOS lists a process's libraries."""
    images = []

    def count_images():
        images[:] = list_images()
        return len(images)

    def get_image_name(index):
        return images[index]

    ctypes.CDLL._dyld_image_count = staticmethod(count_images)
    ctypes.CDLL._dyld_get_image_name = staticmethod(get_image_name)


def add_sysctl():
    """Supply the function with which macOS counts free pages."""

    def read_counter(name, count, *_):
        count.contents.value = os.sysconf("SC_AVPHYS_PAGES") if name == b"vm.page_free_count" else 0
        return 0

    ctypes.CDLL.sysctlbyname = staticmethod(read_counter)


replace_platform()
hide_linux_directories()
remove_linux_names()
add_dynamic_linker()
add_sysctl()
