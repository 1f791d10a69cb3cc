"""Roles: the permissions of users."""

from __future__ import annotations

from collections.abc import Callable

from coterie._base.exports import public
from coterie._cluster.client.asyncio_cores import Core
from coterie._cluster.client.cores import Capabilities
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.client.rules import ROLES_KEY, Prefixes, Rights, Rules, rules_for
from coterie.exceptions import ConfigError


@public("coterie.aio")
class Roles:
    """Users' permissions to read, write and lock under prefixes, and to administer.

    This is the attribute `coterie.aio.Client.roles`.

    A user is the name in a client's certificate or in its named secret. The rules take effect with `enable`; from
    then on, any request that they do not allow raises `AuthError`, and only administrators may use this object. Members,
    and clients with a member's certificate or with the cluster's own secret, are always administrators.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         await client.roles.grant("ann", read="", write="jobs/", lock="jobs/")
    ...         await client.roles.enable()
    ...         print(list(await client.roles.rights()), await client.roles.is_enabled())
    >>> asyncio.run(main())
    ['ann'] True
    """

    def __init__(self, core: Core, kv: KeyValue, capabilities: Capabilities, timeout: float) -> None:
        self._core = core
        self._kv = kv
        self._capabilities = capabilities
        self._timeout = timeout

    async def rights(self) -> dict[str, Rights]:
        """Return the rights of each user."""
        return (await self._read()).by_user()

    async def is_enabled(self) -> bool:
        """Return whether the rules are in force."""
        return (await self._read()).is_on

    async def grant(
        self,
        user: str,
        *,
        read: Prefixes | None = None,
        write: Prefixes | None = None,
        lock: Prefixes | None = None,
        administer: bool | None = None,
    ) -> None:
        """Add to the rights of a user. No right implies another, except `administer`, which implies all.

        Parameters
        ----------
        user
            The name in a certificate or in a named secret; ``""``: all clients without a name.
        read, write
            One or more prefixes of the keys that the user may read and watch (`read`), or set and delete (`write`).
            ``""``: all keys.
        lock
            One or more prefixes of the names of the locks, semaphores and elections that the user may acquire.
        administer
            Allow everything: all keys and locks, backups, logs, and changes of the members and the roles.
        """
        rules = rules_for(user, read=read, write=write, lock=lock, administer=administer)
        if rules is None:
            raise ConfigError("there is nothing to grant: give `read`, `write`, `lock` or `administer`")
        await self._change(lambda present: present.rules.update(rules))

    async def revoke(
        self,
        user: str,
        *,
        read: Prefixes | None = None,
        write: Prefixes | None = None,
        lock: Prefixes | None = None,
        administer: bool | None = None,
    ) -> None:
        """Undo a `grant` with the same arguments. Without further arguments, revoke all rights of the user.

        The change also applies to connected clients and their watches. Those clients keep the locks that they hold or
        wait for.

        Raises
        ------
        ConfigError
            The user does not have such a right, or would still have it through a shorter prefix.
        """
        rules = rules_for(user, read=read, write=write, lock=lock, administer=administer)
        await self._change(lambda present: present.remove(user, rules))

    async def enable(self) -> None:
        """Put the rules in force.

        Raises
        ------
        RequestError
            This client would no longer be an administrator.
        """
        await self._change(lambda present: setattr(present, "is_on", True))

    async def disable(self) -> None:
        """Allow everything to all clients again. The rules are kept."""
        await self._change(lambda present: setattr(present, "is_on", False))

    async def _read(self) -> Rules:
        self._capabilities.check_roles()
        return Rules.of(await self._kv.get(ROLES_KEY, b"off"))

    async def _change(self, change: Callable[[Rules], None]) -> None:
        """Change the rules, and begin again if somebody else has changed them meanwhile."""
        self._capabilities.check_roles()
        while True:
            before = await self._kv.entry(ROLES_KEY)
            rules = Rules.of(before.value if before else b"off")
            change(rules)
            if await self._kv.compare_and_swap(ROLES_KEY, before, bytes(rules)):
                return

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of a cluster: rights() asks for them>"
