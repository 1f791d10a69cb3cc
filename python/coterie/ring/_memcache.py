"""A ring as the `hasher` of pymemcache."""

from __future__ import annotations

from coterie.exceptions import ConfigError, EmptyRingError
from coterie.ring._algorithms import Ketama
from coterie.ring._ring import Ring


class MemcacheHasher:
    """Lets pymemcache's ``HashClient`` place keys on a ring: ``HashClient(servers, hasher=MemcacheHasher)``.

    Parameters
    ----------
    ring : Ring, optional
        A template for the algorithm, its settings, and the weights of the servers that it contains. The client decides
        which servers exist. By default a `Ketama`. Pass the ring as ``hasher=functools.partial(MemcacheHasher, ring)``.

    Raises
    ------
    ConfigError
        The ring cannot remove arbitrary nodes, which the client needs in order to remove a dead server.

    Notes
    -----
    The client removes a dead server from the ring, and adds it again later. It hashes a key without its
    ``key_prefix``.

    Examples
    --------
    >>> from coterie.ring import MemcacheHasher
    >>> hasher = MemcacheHasher()
    >>> hasher.add_node("10.0.1.1:11211")
    >>> hasher.get_node("user:42")
    '10.0.1.1:11211'
    """

    def __init__(self, ring: Ring[str] | None = None) -> None:
        self._ring: Ring[str] = Ketama([]) if ring is None else ring.copy()
        # The client adds and removes its servers one by one, so a `Ketama` must pass through both of its layouts.
        settings = self._ring._settings  # noqa: SLF001 - shared within the package
        self._ring._settings = {name: settings[name] for name in settings if name != "_guards_layout"}  # noqa: SLF001 - the same
        if self._ring.laws.removes != "any":
            raise ConfigError(f"{type(ring).__name__} cannot remove a dead server; use another ring")
        self._weights = {_client_name(node): weight for node, weight in self._ring.weights.items()}
        for node in reversed(self._ring.weights):
            self._ring.remove_node(node)

    def add_node(self, node: str) -> None:
        """Add a server, unless it is there already."""
        try:
            self._ring.add_node(node, self._weights.get(node, 1))
        except ConfigError:
            # Ignore a duplicate: several of the client's threads may re-add a dead server at the same time.
            if node not in self._ring:
                raise

    def remove_node(self, node: str) -> None:
        """Remove a server."""
        self._ring.remove_node(node)

    def get_node(self, key: str | bytes) -> str | None:
        """Return the server of a key; None if there are no servers."""
        try:
            return self._ring.get(key)
        except EmptyRingError:
            return None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._ring!r})"


def _client_name(server: str | tuple[str, int]) -> str:
    """Return the name by which pymemcache adds a server to its hasher."""
    if isinstance(server, tuple):
        return f"{server[0]}:{server[1]}"
    if server.startswith(("unix:", "/")):
        return server.removeprefix("unix:")
    if ":" not in server or server.endswith("]"):
        server += ":11211"
    return server.replace("[", "").replace("]", "")
