"""Remote shards, which zarr-python reads in ranges. The index of one version must not locate the chunks of another."""

# ruff: noqa: SLF001 - fsspec's documented names of its coroutines begin with an underscore

from __future__ import annotations

import copy
from typing import Any

from coterie._base.address import without_password
from coterie._base.borrowed import zarr as borrowed_zarr
from coterie._base.remote import is_temporary, read_s3_body
from coterie._base.versions import Version, size_in, version_of
from coterie.array._sources import stored

_MISSING = Version(-1)


def has_remote_shards(array: Any) -> bool:
    """Whether a Zarr array has shards that fsspec fetches from a server."""
    import zarr.codecs
    import zarr.storage

    codecs = getattr(array.metadata, "codecs", ())
    has_shards = any(isinstance(codec, zarr.codecs.ShardingCodec) for codec in codecs)
    return has_shards and type(array.store) is zarr.storage.FsspecStore and stored.is_remote(array)


def with_version_checks(array: Any, versions: dict[str, Version]) -> Any:
    """Return a handle that notes the version of each shard in `versions`, and raises OSError if it meets another."""
    store = copy.copy(array.store)
    store.fs = _CheckingFileSystem(store.fs, versions)
    return borrowed_zarr.copy_array(array, store=store)


class _CheckingFileSystem:
    """Stands in for an asynchronous file system. On web servers and in S3, the checks take no extra requests."""

    def __init__(self, system: Any, versions: dict[str, Version]) -> None:
        self._system = system
        self._versions = versions

    def __getattr__(self, name: str) -> Any:
        return getattr(self._system, name)

    async def _cat_file(self, path: str, start: int | None = None, end: int | None = None) -> Any:
        if start is None and end is None:
            return await self._system._cat_file(path)
        readers = {"HTTPFileSystem": self._read_from_web, "S3FileSystem": self._read_from_s3}
        read = readers.get(type(self._system).__name__, self._read_between_lookups)
        try:
            return await read(path, start or 0, end)
        except FileNotFoundError as error:
            # zarr would take the shard for missing, and return fill values.
            if is_temporary(error):
                raise OSError(f"cannot read {without_password(str(path))}: {error.__cause__}") from error
            self._check(path, _MISSING)
            raise

    async def _read_from_web(self, path: str, start: int, end: int | None) -> Any:
        responses = []

        async def keep(response: Any) -> None:
            responses.append(response)

        # aiohttp shows each response to this callback.
        data = await self._system._cat_file(path, start=start, end=end, raise_for_status=keep)
        for response in responses:
            self._check(
                path, version_of(response.headers, size_in(response.headers.get("Content-Range", "")))
            )
        return data

    async def _read_from_s3(self, path: str, start: int, end: int | None) -> bytes:
        bucket, key, _ = self._system.split_path(path)
        last = "" if end is None else end - 1
        wanted = f"bytes={start}" if start < 0 else f"bytes={start}-{last}"
        response = await self._system._call_s3(
            "get_object", Bucket=bucket, Key=key, Range=wanted, **self._system.req_kw
        )
        data = await read_s3_body(response["Body"], path)
        self._check(path, version_of(response, size_in(response.get("ContentRange", ""))))
        return data

    async def _read_between_lookups(self, path: str, start: int, end: int | None) -> Any:
        if path not in self._versions:
            await self._look_up(path)
        data = await self._system._cat_file(path, start=start, end=end)
        await self._look_up(path)
        return data

    async def _look_up(self, path: str) -> None:
        self._system.invalidate_cache(path)
        info = await self._system._info(path)
        self._check(path, version_of(info, info.get("size")))

    def _check(self, path: str, version: Version) -> None:
        self._versions.setdefault(path, version).check(version, path)
