"""Pickles sources and targets so that a worker opens them again, whatever its working directory is."""

from __future__ import annotations

import contextlib
import pickle
import platform
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from coterie._base.contexts import contextmanager
from coterie._base.system import paths
from coterie.array._core.validation import is_from
from coterie.array._sources.stored import library_lock, protocols_of

_LOCKS = (type(threading.Lock()), type(threading.RLock()))
# The names that h5py gives to its driver for ordinary files.
_PLAIN_DRIVERS = ("sec2", "windows")
# Locks cannot be pickled, so unpickling replaces every lock with this process-wide lock.
_lock = threading.RLock()
# The `ExitStack` that will close any files opened during unpickling, or None.
_closer: ContextVar[contextlib.ExitStack | None] = ContextVar("closer", default=None)


class Portable:
    """A wrapper that is pickled with `dumps`, and unpickled as the object that it holds."""

    def __init__(self, thing: object) -> None:
        self._thing = thing

    def __reduce__(self) -> tuple[object, ...]:
        return pickle.loads, (dumps(self._thing),)


def dumps(thing: object, reduced: Callable[[object], object] = lambda _: None) -> bytes:
    """Pickle an object for another process; `reduced` may return a `__reduce__` tuple for any part of it."""
    from coterie._serialization import pickler  # cloudpickle loads slowly

    return pickler.dumps(thing, lambda part: reduced(part) or _reduced(part))


@contextmanager
def closed_by(stack: contextlib.ExitStack) -> Iterator[None]:
    """Let `stack` close the netCDF files that are unpickled in this block.

    Reference cycles would otherwise keep the files open.
    """
    token = _closer.set(stack)
    try:
        yield
    finally:
        _closer.reset(token)


def _reduced(thing: Any) -> tuple[object, ...] | None:
    """Return a `__reduce__` tuple that opens an object in another process; None if its default pickle works."""
    if isinstance(thing, _LOCKS):
        return _own_lock, ()
    names = {kind.__name__ for kind in type(thing).__mro__}
    if is_from(thing, "zarr"):
        return _reduced_store(thing, names)
    if "Dataset" in names and is_from(thing, "h5py") and thing.file.driver in _PLAIN_DRIVERS:
        thing.file.flush()
        return _hdf5, (_path_of_open_file(thing.file.filename, thing.file.id.get_vfd_handle()), thing.name)
    if "Variable" in names and is_from(thing, "netCDF4"):
        with library_lock:
            group = thing.group()
            group.sync()
            settings = thing.mask, thing.scale, thing.always_mask, thing.chartostring
            path = _path_of_open_file(group.filepath())
            name = f"{group.path.rstrip('/')}/{thing.name}"
            return _netcdf, (path, name, settings)
    return None


def _reduced_store(store: Any, names: set[str]) -> tuple[object, ...] | None:
    if "LocalStore" in names:
        return _store, (type(store), vars(store) | {"root": store.root.absolute()}, "root")
    if "ZipStore" in names and hasattr(store, "read_only"):
        return _zip_store, (type(store), Path(store.path).absolute())
    is_local = "FsspecStore" in names and "file" in protocols_of(store)
    return (_store, (type(store), vars(store), "path")) if is_local or "DirectoryStore" in names else None


def _path_of_open_file(name: str, descriptor: int | None = None) -> str:
    """Return the absolute path of a file, which may have been opened in another working directory."""
    if "://" in name or Path(name).is_absolute():
        return name
    path = None if descriptor is None else paths.of_descriptor(descriptor)
    return path or str(Path(name).absolute())


def _own_lock() -> object:
    return _lock


def _check(path: str | Path) -> None:
    # Check first, because Zarr would not notice a missing path. It would read the fill value for every chunk,
    # or write to a new directory that nobody reads.
    if not Path(path).exists():
        raise FileNotFoundError(
            f"a worker on {platform.node()} cannot find {str(path)!r}. Workers open files themselves: "
            "use a file system that they share under the same path, or an object store. A pickle of a lazy "
            "array needs its files, too, unless you call persist() first"
        )


def _store(kind: type, state: dict[str, Any], name: str) -> object:
    _check(state[name])
    store: object = object.__new__(kind)
    vars(store).update(state)
    return store


def _zip_store(kind: type, path: Path) -> object:
    _check(path)
    store = kind(path, mode="r")
    store._sync_open()  # noqa: SLF001 - Zarr's public method is a coroutine
    return store


def _hdf5(path: str, name: str) -> object:
    _check(path)
    import h5py

    try:
        return h5py.File(path)[name]
    except BlockingIOError:  # the client has the file open for writing, and flushed it before pickling
        return h5py.File(path, locking=False)[name]
    except OSError as error:
        # On Windows, the writer's lock keeps all other processes from reading.
        error.add_note(f"A worker cannot open {path!r}. If it is open for writing, close it first.")
        raise


def _netcdf(path: str, name: str, settings: tuple[bool, ...]) -> object:
    if "://" not in path:
        _check(path)
    with library_lock:
        try:
            import netCDF4

            dataset = netCDF4.Dataset(path)
        except OSError as error:
            raise OSError(
                f"a worker cannot open {path!r}; if it is open for writing, close it first: {error}"
            ) from error
        if (stack := _closer.get()) is not None:
            stack.callback(_close, dataset)
        variable = dataset[name]
        setters = "auto_mask", "auto_scale", "always_mask", "auto_chartostring"
        for setter, value in zip(setters, settings, strict=True):
            getattr(variable, f"set_{setter}")(value)
    return variable


def _close(dataset: Any) -> None:
    with library_lock:
        dataset.close()
