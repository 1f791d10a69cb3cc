"""Where sources and targets are stored, so that a write does not destroy data that it has yet to read.

A location is the same whether it is named by a relative path, a symbolic link or a URL.
"""

from __future__ import annotations

import collections
import os
import posixpath
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePath, PurePosixPath
from typing import Any, NamedTuple

from coterie._base.borrowed import dask as borrowed_dask, xarray as borrowed_xarray, zarr as borrowed_zarr
from coterie._base.inspection.objects import read_namespace
from coterie.array._core.base import Array
from coterie.array._core.calls import node
from coterie.array._core.default_engines import Persisted
from coterie.array._core.expressions import functions_in, operations_of
from coterie.array._core.unresolved import resolved_inputs
from coterie.array._core.validation import is_from
from coterie.array._dask import graphs as dask_graphs
from coterie.array._runtime.running import default_engines_of
from coterie.array._sources.stored import inner_store, unwrapped

_LOCAL = "LocalFileSystem"


class _Location(NamedTuple):
    space: Hashable  # the kind of file system or, for a store without a path, a key that identifies the store
    path: str

    def joined(self, inner: str | None) -> _Location:
        return _Location(self.space, posixpath.join(self.path, (inner or "").replace("\\", "/").strip("/")))

    def identity(self) -> Hashable:
        if self.space != _LOCAL:
            return self.space, posixpath.normpath("/" + self.path.lstrip("/"))
        # Resolve first: a writer creates the missing directory in `new/../a`.
        path = os.path.realpath(self.path)
        with suppress(OSError):
            if (status := Path(path).stat()).st_ino:  # on Windows, 0 means that it is unknown
                return status.st_dev, status.st_ino
        return path

    def is_within(self, outer: _Location) -> bool:
        """Whether deleting `outer` makes this location unreadable, even if `outer` only contains a link to it."""
        paths: list[PurePath] = [PurePosixPath(self.path)]
        if self.space == _LOCAL:
            paths = [Path(self.path).absolute(), Path(self.path).resolve()]
        around = (_Location(self.space, str(one)) for path in paths for one in (path, *path.parents))
        return outer.identity() in {location.identity() for location in around}


@dataclass(frozen=True)
class _Session:
    """A session of Icechunk. Its stores are separate objects, which are equal but cannot be hashed."""

    store: Any = field(hash=False)


def identity(thing: object) -> Hashable:
    """Return a key that is equal for all objects that refer to the same stored elements."""
    inner = unwrapped(thing)
    if is_from(inner, "h5py") and hasattr(inner, "id"):
        return inner.id
    location, variable = _located(inner)
    return id(inner) if location is None else (location.identity(), variable)


def refuse_to_replace(
    x: object,
    store: object,
    inner: str | None,
    storage_options: Mapping[str, object] | None = None,
    *,
    is_zarr: bool = True,
) -> None:
    """Raise an error if `x` reads from a file or a Zarr store that is about to be deleted.

    `store` is what the writer passes to its library. If only a part of a Zarr store is deleted, `inner` is its
    path within the store.
    """
    # `client.persist` returns at once, so the workers may still be reading the source of a persisted input.
    for default in default_engines_of(_own_arrays(x)):
        if isinstance(default, Persisted) and default.futures:
            import distributed

            distributed.wait(default.futures)
    if store is None:
        return
    read = [location for source in _sources(x) if (location := _located(unwrapped(source))[0])]
    if not read:
        return
    opened = borrowed_zarr.resolve_store(store) if is_zarr else store
    outer = _of_store(opened, storage_options).joined(inner)
    if any(location.is_within(outer) for location in read):
        raise ValueError(
            f"{str(store)!r} cannot be replaced, because the array to write is read from it; nothing was changed. "
            "Write to another place, or load the array first: by persist(), or in xarray by load()"
        )


def refuse_emptied_sources(arrays: Sequence[Array], targets: Sequence[object]) -> None:
    """Raise an error if arrays read what their Icechunk session has deleted. `to_icechunk` deletes before it calls us."""
    paths = collections.defaultdict(set)
    for source in (unwrapped(one) for array in arrays for one in _sources(array)):
        if (
            is_from(source, "zarr")
            and is_from(source.store, "icechunk")
            and not source.store.session.read_only
        ):
            paths[_Session(source.store)].add(f"/{source.path}")
    written = {f"/{getattr(target, 'path', '')}" for target in targets}
    for key, read in paths.items():
        changes = key.store.session.status()
        replaced = changes.deleted_arrays | (changes.new_arrays & written)
        if emptied := (read & replaced) - changes.updated_chunks.keys():
            raise ValueError(
                f"the data to write is read from {min(emptied)!r}, which this session has just emptied. Do not commit; "
                "call session.discard_changes(). Then read from a read-only session, or call load() first"
            )


def _sources(x: object) -> Iterator[object]:
    """Yield the objects that an array reads through `from_array`, including those that it reads through Dask."""
    stack = _own_arrays(x)
    seen = {}
    while stack:
        array = stack.pop()
        if id(array) in seen:
            continue
        seen[id(array)] = array
        for function in functions_in(operations_of(*map(node, resolved_inputs(array)))):
            if isinstance(function, dask_graphs.Chunks):
                source = function.collection
                stack += _own_arrays(source)
                yield from sources_in_graph(source)
            elif function.reader is not None:
                yield function.reader.source


def sources_in_graph(collection: Any) -> list[object]:
    """Return the objects that a Dask collection may read: those that are the only value of a layer of its graph."""
    layers = [one for one in getattr(collection.dask, "layers", {}).values() if _array_of(one) is None]
    return [one for layer in layers if len(layer) == 1 for one in layer.values()]


def _own_arrays(x: object) -> list[Array]:
    """Return `x` if it is a Coterie array, and otherwise the Coterie arrays in its Dask graph, if it has one."""
    if isinstance(x, Array):
        return [x]
    layers = getattr(getattr(x, "dask", None), "layers", {}) if is_from(x, "dask") else {}
    return [array for layer in layers.values() if (array := _array_of(layer)) is not None]


def _array_of(layer: object) -> Array | None:
    array = getattr(borrowed_dask.mapping_of(layer), "array", None)
    return array if isinstance(array, Array) else None


def _located(array: Any) -> tuple[_Location | None, str | None]:
    """Return the location of a Zarr array, or that of a netCDF file and the path of the variable in it."""
    if is_from(array, "zarr") and hasattr(array, "store"):
        return _of_store(array.store).joined(array.path), None
    if is_from(array, "netCDF4") and hasattr(array, "group"):
        group = array.group()
        return _Location(_LOCAL, group.filepath()), posixpath.join(group.path, array.name)
    if is_from(array, "xarray") and (located := borrowed_xarray.netcdf_location(array)) is not None:
        file, variable = located
        return _Location(_LOCAL, file), variable
    return None, None


def _of_store(store: object, storage_options: Mapping[str, object] | None = None) -> _Location:
    """Return the location of anything that zarr takes as a store."""
    if isinstance(store, (str, os.PathLike)):
        return _of_name(str(store if hasattr(store, "protocol") else os.fspath(store)), storage_options)
    if hasattr(store, "store") and hasattr(store, "path"):  # a StorePath
        return _of_store(store.store).joined(store.path)
    return _of_object(inner_store(store))


def _of_object(store: Any) -> _Location:
    if type(store).__name__ == "PyStore":  # the object inside an `IcechunkStore`
        return _Location(_Session(store), "")
    path = getattr(store, "root", None) or getattr(store, "path", None)
    if hasattr(store, "fs"):
        return _of_file_system(store.fs, path or "")
    if isinstance(path, (str, os.PathLike)):  # a directory, or a zip file
        return _Location(_LOCAL, os.fspath(path))
    if type(store).__name__ == "ObjectStore":  # obstore's stores print their bucket and prefix
        is_local = type(store.store).__name__ == "LocalStore"
        return _Location(_LOCAL, str(store.store.prefix or "/")) if is_local else _Location(str(store), "")
    return _Location(id(getattr(store, "_store_dict", store)), "")


def _of_name(name: str, storage_options: Mapping[str, object] | None) -> _Location:
    if "://" not in name and "::" not in name:
        return _Location(_LOCAL, name)
    import fsspec  # zarr needs it, too, for a URL

    return _of_file_system(*fsspec.url_to_fs(name, **(storage_options or {})))


def _of_file_system(system: Any, path: str) -> _Location:
    # Unwrap the file system. A wrapper adds a cache, a path prefix or an async interface.
    while True:
        # On a caching file system, `vars` would return the wrapped system's attributes.
        own = read_namespace(system)
        if (inner := own.get("sync_fs") or own.get("fs")) is None:
            break
        if type(system).__name__ == "DirFileSystem":
            path = system._join(path)  # noqa: SLF001 - private in fsspec
        system = inner
    return _Location(type(system).__name__, system._strip_protocol(path))  # noqa: SLF001 - the same
