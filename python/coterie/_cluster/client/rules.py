"""The rules of roles, and the text in which the store keeps them (see `src/core/store/roles.rs`)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from coterie._base.exports import public
from coterie._cluster.client.arguments import refused
from coterie._cluster.client.values import Key
from coterie.exceptions import ConfigError

ROLES_KEY = b"\0queue/roles"
#: Pass this as the first log record's number to get a member's report without any log records.
NO_RECORDS = (1 << 64) - 1

#: One prefix, or several.
Prefixes = Key | Iterable[Key]
#: The user, the right, and the prefix.
Rule = tuple[str, str, bytes]

_RIGHTS = {"r": "read", "w": "write", "l": "lock", "a": "administer"}
# The maximum length of a user name. A certificate's common name has the same limit.
_NAME_MAX = 64


@public("coterie.client")
class Rights(NamedTuple):
    """The permissions of a user while roles are enabled.

    Attributes
    ----------
    read, write : tuple of bytes
        The prefixes of the keys that the user may read and watch, and of those that the user may set and delete.
    lock : tuple of bytes
        The prefixes of the names of the locks, semaphores and elections that the user may acquire.
    administer : bool
        Whether the user may do everything.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     client.roles.grant("ann", read="", write="jobs/")
    ...     client.roles.rights()["ann"]
    Rights(read=(b'',), write=(b'jobs/',), lock=(), administer=False)
    """

    read: tuple[bytes, ...]
    write: tuple[bytes, ...]
    lock: tuple[bytes, ...]
    administer: bool


@dataclass
class Rules:
    """All rules, and whether they are in force."""

    is_on: bool = False
    rules: set[Rule] = field(default_factory=set)

    @classmethod
    def of(cls, value: bytes) -> Rules:
        """Return the rules in the value of `ROLES_KEY`."""
        state, *lines = value.decode().split("\n")
        # The user comes last in a line, because a name may contain spaces.
        parts = (line.split(" ", 2) for line in lines)
        rules = {
            (user, _RIGHTS[right], bytes.fromhex(prefix))
            for rights, prefix, user in parts
            for right in rights
        }
        return cls(state == "on", rules)

    def __bytes__(self) -> bytes:
        lines = (f"{right[0]} {prefix.hex()} {user}" for user, right, prefix in sorted(self.rules))
        return "\n".join(["on" if self.is_on else "off", *lines]).encode()

    def by_user(self) -> dict[str, Rights]:
        """Return the rights of each user."""
        prefixes: dict[str, dict[str, tuple[bytes, ...]]] = {}
        for user, right, prefix in sorted(self.rules):
            prefixes.setdefault(user, dict.fromkeys(_RIGHTS.values(), ()))[right] += (prefix,)
        return {
            user: Rights(each["read"], each["write"], each["lock"], bool(each["administer"]))
            for user, each in prefixes.items()
        }

    def remove(self, user: str, rules: set[Rule] | None) -> None:
        """Remove these rules of a user, or all the user's rules if `rules` is None.

        Refuse if a remaining rule would still grant a removed right.
        """
        own = {rule for rule in self.rules if rule[0] == user}
        if not own:
            raise ConfigError(f"{user!r} has no rights: the users are {sorted(self.by_user())}")
        rules = own if rules is None else rules
        for _, right, prefix in sorted(rules):
            kept = [other for _, its, other in own - rules if its == right and prefix.startswith(other)]
            if kept:
                raise ConfigError(
                    f"{user!r} would still {right} {prefix!r}, by the prefix {kept[0]!r}: revoke that one, and grant narrower ones"
                )
            if (user, right, prefix) not in own:
                raise ConfigError(
                    f"{user!r} was not granted to {right} {prefix!r}, but has {self.by_user()[user]}"
                )
        self.rules -= rules


def user_name(user: str) -> str:
    """Return the name of a user; an empty one stands for all clients without a name."""
    # A line break in a name would begin another rule in the stored text.
    if not (isinstance(user, str) and user.isprintable() and len(user.encode()) <= _NAME_MAX):
        raise refused("user", user, f"a name of at most {_NAME_MAX} bytes, without control characters")
    return user


def rules_for(user: str, *, administer: bool | None, **prefixes: Prefixes | None) -> set[Rule] | None:
    """Return the rules for the arguments of `Roles.grant`; None if none of them is given."""
    user = user_name(user)
    named = {right: given for right, given in prefixes.items() if given is not None}
    if administer is None and not named:
        return None
    if not isinstance(administer, bool | None):
        raise refused("administer", administer, "True or False")
    rules = {(user, "administer", b"")} if administer else set()
    for right, given in named.items():
        is_one = isinstance(given, (str, bytes)) or not isinstance(given, Iterable)
        for prefix in [given] if is_one else given:
            if not isinstance(prefix, (str, bytes)):
                raise refused(right, given, "a prefix or a list of prefixes; '' stands for all keys")
            rules.add(
                # `surrogateescape` restores the original bytes of a command-line argument that is not UTF-8.
                (user, right, prefix.encode(errors="surrogateescape") if isinstance(prefix, str) else prefix)
            )
    return rules
