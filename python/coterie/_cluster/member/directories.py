"""Refuses a data directory that does not fit: a copy of a running member's, or one of another cluster."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from coterie._base.system import files
from coterie._cluster.client.values import MemberInfo
from coterie._cluster.connect.directories import is_locked
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.probes import Prober
from coterie.exceptions import ConfigError


class Identity(NamedTuple):
    """What a directory says about its member."""

    name: str
    id: int
    #: The last addresses of all members that it has known, by id. They include its own, and former members.
    addresses: dict[int, str]


def identity_in(data_dir: Path) -> Identity | None:
    """Return the identity in a directory; None if its member has never run in a cluster."""
    try:
        stored = json.loads(files.read_bytes(data_dir / "member.json"))
        addresses = {int(each["id"], 16): each["address"] for each in stored["members"]}
        identity = Identity(stored["name"], int(stored["member_id"], 16), addresses)
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return identity if identity.id in addresses else None


def has_known_peers(data_dir: Path) -> bool:
    """Return whether the member of a directory has ever met another one."""
    identity = identity_in(data_dir)
    return identity is not None and len(identity.addresses) > 1


def is_restored(data_dir: Path) -> bool:
    """Return whether `coterie restore` created the directory. A restored member never joins an existing cluster."""
    return (data_dir / "restored").exists()


def check_before_start(data_dir: Path, listen: str, given: Collection[str], dialer: Dialer) -> None:
    """Raise `ConfigError` if the start would disturb a cluster. `given` are the other members in the settings."""
    identity = identity_in(data_dir)
    # `Member` reports a directory that is in use.
    if identity is None or is_locked(data_dir):
        return
    with contextlib.closing(Prober(dialer)) as prober:
        _refuse_copy(data_dir, identity, listen, prober)
        # A member that starts tells its former peers its new address, so check first if the settings name new peers.
        # Other starts are not delayed: `Joining` checks later, if the member finds no leader.
        has_new_peers = not set(given) <= {listen, *identity.addresses.values()}
        if has_new_peers and has_known_peers(data_dir) and not is_restored(data_dir):
            refuse_other_cluster(data_dir, identity, given, prober)


def refuse_other_cluster(data_dir: Path, identity: Identity, given: Iterable[str], prober: Prober) -> None:
    """Raise `ConfigError` if the `given` addresses lead to a working cluster, and none to that of the directory."""
    other = None
    for address in given:
        members = prober.members_at(address) or []
        if not is_other_cluster(identity, members):
            if members and prober.id_at(address) != identity.id:
                return
            continue
        # New members at known addresses that do not know this member's name have formed a second cluster. It is they
        # who stop when this member reaches them.
        is_second = address in identity.addresses.values() and all(it.name != identity.name for it in members)
        if any(each.leads for each in members) and not is_second:
            other = address
    if other is not None:
        raise other_cluster_error(data_dir, other)


def is_other_cluster(identity: Identity, members: list[MemberInfo]) -> bool:
    """Return whether these members form a cluster, and the directory has known none of them. Ids are random."""
    return bool(members) and all(each.id not in identity.addresses for each in members)


def other_cluster_error(data_dir: Path, address: str) -> ConfigError:
    """Return the error for a directory that does not belong to the cluster at an address."""
    return ConfigError(
        f"{data_dir} belongs to another cluster than the one at {address}, although their names are the same. Start "
        "this member with its own directory, or with an empty one"
    )


def _refuse_copy(data_dir: Path, identity: Identity, listen: str, prober: Prober) -> None:
    """Raise `ConfigError` if this directory is a copy, and the original member is running at its last address."""
    address = identity.addresses[identity.id]
    # Skip the check if the original member has the same address. If it is running, we cannot start anyway.
    if listen in (address, f"{address.rpartition(':')[0]}:0"):
        return
    if prober.id_at(address) == identity.id:
        raise ConfigError(
            f"{data_dir} is a copy of the directory of {identity.name!r}, which runs at {address}: "
            "to add a member, start it with a new name and an empty directory"
        )
