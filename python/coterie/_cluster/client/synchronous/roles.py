"""Who may do what."""

from __future__ import annotations

import json
from collections.abc import Callable

from coterie._base.exports import public
from coterie._cluster.client.mapping import KeyValue
from coterie._cluster.client.rules import NO_RECORDS, NO_REPORT, ROLES_KEY, Prefixes, Rights, Rules, rules_for
from coterie._cluster.client.threads import ClientCore, sleep
from coterie.exceptions import ConfigError, RequestError

# The first version of the semantics with roles.
_ROLES_FROM = 4


@public("coterie.client")
class Roles:
    """Who may read, write and lock under which prefixes, and who may administer: `coterie.client.Client.roles`.

    A user is the name in a client's certificate or in its named secret. The rules take effect with `enable`; from
    then on, whatever they do not allow raises `AuthError`, and only administrators may use this object. Members,
    and clients with a member's certificate or with the cluster's own secret, are always administrators.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     client.roles.grant("ann", read="", write="jobs/", lock="jobs/")
    ...     client.roles.enable()
    ...     print(list(client.roles.rights()), client.roles.is_enabled())
    ['ann'] True
    """

    def __init__(self, core: ClientCore, kv: KeyValue, url: str) -> None:
        self._core, self._kv, self._scheme = core, kv, url.partition(":")[0]

    def rights(self) -> dict[str, Rights]:
        """Return the rights of each user."""
        return self._read().by_user()

    def is_enabled(self) -> bool:
        """Return whether the rules are in force."""
        return self._read().is_on

    def grant(
        self,
        user: str,
        *,
        read: Prefixes | None = None,
        write: Prefixes | None = None,
        lock: Prefixes | None = None,
        administer: bool | None = None,
    ) -> None:
        """Add to the rights of a user. No right includes another, except that of an administrator.

        Parameters
        ----------
        user
            The name in a certificate or in a named secret; ``""``: all clients without a name.
        read, write
            A prefix of the keys that the user may read and watch, or set and delete; or several. ``""``: all keys.
        lock
            A prefix of the names of the locks, semaphores and elections that the user may acquire; or several.
        administer
            Allow everything: all keys and locks, backups, logs, and changes of the members and the roles.
        """
        rules = rules_for(user, read=read, write=write, lock=lock, administer=administer)
        if rules is None:
            raise ConfigError("there is nothing to grant: give `read`, `write`, `lock` or `administer`")
        self._change(lambda present: present.rules.update(rules))

    def revoke(
        self,
        user: str,
        *,
        read: Prefixes | None = None,
        write: Prefixes | None = None,
        lock: Prefixes | None = None,
        administer: bool | None = None,
    ) -> None:
        """Take back what `grant` has given with the same arguments; without any, all rights of the user.

        It applies to connected clients and their watches, too. They keep the locks that they hold or wait for.

        Raises
        ------
        ConfigError
            The user does not have such a right, or would keep it by a shorter prefix.
        """
        rules = rules_for(user, read=read, write=write, lock=lock, administer=administer)
        self._change(lambda present: present.remove(user, rules))

    def enable(self) -> None:
        """Put the rules in force.

        Raises
        ------
        RequestError
            This client would no longer be an administrator, or a member runs a release without roles.
        """
        self._change(lambda present: setattr(present, "is_on", True))

    def disable(self) -> None:
        """Allow everything to all clients again. The rules are kept."""
        self._change(lambda present: setattr(present, "is_on", False))

    def _check_backend(self) -> None:
        if self._scheme not in ("coterie", "member", "memory"):
            raise RequestError(
                f"roles exist only in Coterie's members: with {self._scheme}://, use the access control of that service"
            )

    def _read(self) -> Rules:
        self._check_backend()
        return Rules.of(self._kv.get(ROLES_KEY, b"off"))

    def _change(self, change: Callable[[Rules], None]) -> None:
        """Change the rules, and begin again if somebody else has changed them meanwhile."""
        self._check_backend()
        while True:
            before = self._kv.entry(ROLES_KEY)
            rules = Rules.of(before.value if before else b"off")
            change(rules)
            # Under the first semantics, the key would be an ordinary one that limits nobody.
            if self._semantics() < _ROLES_FROM:
                raise RequestError(
                    "roles need format 4 on every member: upgrade the members that run an earlier release, and start none with a lower `format_version`"
                )
            if self._kv.compare_and_swap(ROLES_KEY, before, bytes(rules)):
                return

    def _semantics(self) -> int:
        """Return the version of the semantics, which a new cluster raises a moment after its first election."""
        version = _ROLES_FROM if self._scheme == "memory" else 0
        # About a second in all. If the version is still lower then, some member runs an earlier format.
        for _ in range(20):
            if version >= _ROLES_FROM:
                break
            sleep(0.05 if version else 0)
            try:
                version = json.loads(self._core.report(NO_RECORDS, self._kv._wait(None)))["semantics"]
            except RequestError as error:
                if NO_REPORT not in str(error):
                    raise
                break
        return version

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of a cluster: rights() asks for them>"
