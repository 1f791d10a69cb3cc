"""The backend for Django's cache framework: its settings, keys and timeouts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf
from typing import Any
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from coterie._base.durations import in_seconds
from coterie._base.simulated import PerProcess
from coterie._cluster.client.arguments import refused
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.connect.following import shared_client, test_client
from coterie.django._entries import Entries
from coterie.django._space import EntryTooLargeError, Space, log
from coterie.exceptions import ConfigError

_DEFAULT_OPTIONS = {"name": "default", "budget": "64 MiB"}
# Longer timeouts, in seconds, mean never. The store's limit is about 95 years.
_TIMEOUT_MAX = 2e9
_MISSING = object()
# A value that is too large stays uncached, as in memcached, so that a large page is still served.
_NOT_CACHED = "%r is not cached: %s"

# Django creates a backend for each thread or task. They share a space for each cache.
_spaces = PerProcess(dict[tuple[str, str, int | str], Space])


class Cache(BaseCache):  # type: ignore[misc]
    """A backend for Django's cache framework, which keeps its entries as expiring keys. See :doc:`/django`.

    Parameters
    ----------
    location
        ``LOCATION``: an address for `coterie.connect`. If it is empty, the client's settings come from the environment.
    params
        The other settings of the cache. ``OPTIONS`` may have ``name`` and ``budget``.

    Raises
    ------
    ConfigError
        If an option is unknown or invalid. A wrong address, or a backend without expiring keys, raises it at first use.

    Notes
    -----
    An increment tries again if another process has changed the key meanwhile. It raises ``OverloadedError`` once it
    has tried 500 times and the client's ``timeout`` has passed. ``incr`` and ``decr`` keep the key's deadline, as
    far as the clocks of your machines agree.

    - Each time a process has written a quarter of the budget, it reads the whole cache to decide what to evict.
      That delays one write. Between these checks, several processes together can exceed the budget.
    - Overwritten and deleted values use the quota until the members discard their history. With ``history=None``,
      the cache refuses writes sooner or later, until you call ``client.compact``.
    - etcd does not report its free space, so only the budget applies there. Turn on its automatic compaction.

    Examples
    --------
    >>> from coterie.django import Cache
    >>> cache = Cache("memory:", {"OPTIONS": {"budget": "16 MiB"}})
    >>> cache.add("visits", 0, timeout=60), cache.incr("visits"), cache.get("visits")
    (True, 1, 1)
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        if not isinstance(location, str | None):
            raise refused("the type of LOCATION", type(location), "a string, like 'coterie://a:7433,b:7433'")
        options = _DEFAULT_OPTIONS | params.get("OPTIONS", {})
        if unknown := [name for name in options if name not in _DEFAULT_OPTIONS]:
            raise ConfigError(f"the cache has unknown OPTIONS {unknown}; it takes {list(_DEFAULT_OPTIONS)}")
        self._location = location or ""
        self._name = options["name"]
        cache_prefix = prefix_of("django-cache", self._name)
        space = Space(cache_prefix, options["budget"])
        self._space = _spaces.get().setdefault((self._location, cache_prefix, options["budget"]), space)
        # Each `KEY_PREFIX` has its own range of keys, so that `clear` finds them whatever the key function does.
        self._prefix = f"{cache_prefix}{quote(str(self.key_prefix), safe='')}/".encode()

    def get(self, key: str, default: object = None, version: int | None = None) -> Any:
        """Return the value of a key, or `default`."""
        return self._entries().get(self._key(key, version), default)

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """Return the values of those keys that exist. They are not read atomically."""
        names = {self._key(key, version): key for key in keys}
        return {names[key]: value for key, value in self._entries().get_many(list(names)).items()}

    def has_key(self, key: str, version: int | None = None) -> bool:
        """Return whether a key exists."""
        return self._entries().exists(self._key(key, version))

    def add(
        self, key: str, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically set a key unless it exists, and return whether it was absent. Without room, raise `QuotaError`."""
        return self._entries().add(self._key(key, version), value, self._ttl(timeout))

    def set(
        self, key: str, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Set a key. Without room, delete its old value and raise `QuotaError`; for a value that is too large, warn."""
        try:
            self._entries().set(self._key(key, version), value, self._ttl(timeout))
        except EntryTooLargeError as error:
            log.warning(_NOT_CACHED, key, error)

    def get_or_set(
        self, key: str, default: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the value of a key. If there is none, store and return `default`, or what it returns."""
        if (value := self.get(key, _MISSING, version)) is not _MISSING:
            return value
        value = default() if callable(default) else default
        try:
            self.add(key, value, timeout, version)
        except EntryTooLargeError as error:
            log.warning(_NOT_CACHED, key, error)
        return self.get(key, value, version)  # another caller may have been faster

    def set_many(
        self, data: Mapping[str, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Set keys, not atomically. Return those for which there was no room, and delete their old values."""
        names = {self._key(key, version): key for key in data}
        values = {key: data[name] for key, name in names.items()}
        return [names[key] for key in self._entries().set_many(values, self._ttl(timeout))]

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Give a key a new timeout, and return whether it exists."""
        return self._entries().touch(self._key(key, version), self._ttl(timeout))

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        """Atomically add to a key's value, and return the sum. Raise `ValueError` if the key does not exist.

        The key keeps its deadline, as far as this machine's clock agrees with that of the machine that set it.
        """
        total = self._entries().increment(self._key(key, version), delta)
        if total is None:
            raise ValueError(f"Key {key!r} not found")
        return total

    def delete(self, key: str, version: int | None = None) -> bool:
        """Delete a key, and return whether it existed."""
        return self._entries().delete(self._key(key, version))

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        """Delete keys, not atomically."""
        self._entries().delete_many(list({self._key(key, version) for key in keys}))

    def clear(self) -> None:
        """Delete all keys with this cache's name and ``KEY_PREFIX``, in all versions."""
        self._entries().delete_prefix(self._prefix)

    # Django 5.2 builds the following methods from `aget`, `aset` and `adelete`, which is neither atomic nor batched.

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        """Call `incr` in a thread."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """Call `get_many` in a thread."""
        values: dict[str, Any] = await sync_to_async(self.get_many)(keys, version)
        return values

    async def aset_many(
        self,
        data: Mapping[str, object],
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 - it is the entries' time to live
        version: int | None = None,
    ) -> list[str]:
        """Call `set_many` in a thread."""
        failed: list[str] = await sync_to_async(self.set_many)(data, timeout, version)
        return failed

    async def adelete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        """Call `delete_many` in a thread."""
        await sync_to_async(self.delete_many)(keys, version)

    def _key(self, key: str, version: int | None) -> bytes:
        name: str = self.make_and_validate_key(key, version=version)
        return self._prefix + name.encode(errors="surrogatepass")

    def _ttl(self, timeout: Any) -> float:
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else in_seconds(timeout)
        return inf if seconds is None or seconds > _TIMEOUT_MAX else float(seconds)

    def _client(self) -> Client:
        """Return this process's client for the cache's address. A forked child can use it, too."""
        if test_client:
            return test_client[-1]
        return shared_client(self._location or None, history_bytes=self._space.history_bytes)

    def _entries(self) -> Entries:
        context = context_of(self._client())
        # The backends that have leases are those that have expiring keys.
        if not context.capabilities.has_leases:
            raise ConfigError(
                f"the cache needs keys that expire, which {context.capabilities.scheme}:// does not have: "
                "set LOCATION to the address of Coterie's members or of etcd"
            )
        return Entries(context, self._space)

    def __repr__(self) -> str:
        return f"<Cache {self._name!r} with the key prefix {self.key_prefix!r}>"


def history_bytes_for(params: dict[str, Any]) -> int:
    """Return the bound on the history of a store that is created for an entry of ``CACHES``."""
    options = _DEFAULT_OPTIONS | params.get("OPTIONS", {})
    return Space("", options["budget"]).history_bytes
