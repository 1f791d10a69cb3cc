"""Adds a member to a running cluster. It may replace a member of the same name that has lost its data."""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from coterie._cluster.client.values import MemberInfo, members_of
from coterie._cluster.connect.synchronous import Client
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member.dialer import Dialer
from coterie._coterie import ClientCore, MemberCore
from coterie.exceptions import AuthError, ConfigError, CoterieError, UnavailableError

_T = TypeVar("_T")

_log = logging.getLogger("coterie.node")

#: A marker file that stays in a data directory until the member has joined. Without this marker, every restart would
#: join again, and so undo a `demote` or a `remove`.
MARKER = "joining"
# Seconds between two attempts to join.
_RETRY_INTERVAL = 0.2
# A member counts as stopped if it does not answer a direct request within this many seconds.
_ANSWER_TIMEOUT = 2.0
# While a member has no cluster, it checks at this interval, in seconds, whether it has found a peer that has one.
_POLL_INTERVAL = 0.05
# Seconds that a member waits to be added by `members.add` before it adds itself. This applies only to a
# member with a new name that was started with `peers` but without `join`.
_ADD_TIMEOUT = 10.0


def may_form(name: str, peers: Mapping[str, str], join: str | None) -> bool:
    """Return whether the member may form a new cluster if all its peers are empty.

    With `join`, it may do so only if the URL names exactly its peers.
    """
    if join is None:
        return True
    return name in peers and len(peers) > 1 and set(member_addresses(join)) == set(peers.values())


def refuse_copy(data_dir: Path, listen: str, dialer: Dialer) -> None:
    """Raise `ConfigError` if this directory is a copy, and the original member is running at its last address."""
    try:
        identity = json.loads((data_dir / "member.json").read_bytes())
        own = identity["member_id"]
        [address] = [each["address"] for each in identity["members"] if each["id"] == own]
    except (OSError, ValueError, KeyError, TypeError):
        return  # the member has never run in a cluster
    # Skip the check if the original member has the same address or directory. If it is running, we cannot start anyway.
    if listen in (address, f"{address.rpartition(':')[0]}:0") or _is_locked(data_dir):
        return
    try:
        running_id = _id_at(address, dialer)
    except ConfigError:
        return  # `Member` reports the invalid setting
    if running_id == int(own, 16):
        raise ConfigError(
            f"{data_dir} is a copy of the directory of {identity['name']!r}, which runs at {address}: "
            "to add a member, start it with a new name and an empty directory"
        )


def _is_locked(data_dir: Path) -> bool:
    try:
        with (data_dir / "LOCK").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            # Unlock explicitly, because closing is not enough if another thread has forked in the meantime.
            fcntl.flock(lock, fcntl.LOCK_UN)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def is_restored(data_dir: Path) -> bool:
    """Return whether `coterie restore` created the directory. A restored member never joins an existing cluster."""
    return (data_dir / "restored").exists()


def must_join(known: Sequence[MemberInfo], url: str, data_dir: Path, dialer: Dialer, *, forms: bool) -> bool:
    """Return whether a member has yet to join the cluster at `url`. `known` are the members in its log."""
    if not known and is_restored(data_dir):
        if forms:
            return False
        raise ConfigError(
            "a restored directory starts a new cluster, and cannot join one: join with an empty directory, "
            "or stop the old cluster and start all restored members without `join`"
        )
    if not known or (data_dir / MARKER).exists():
        return True
    # If this member was first started without `join`, it has formed its own cluster. Refuse to join another
    # one, because that cluster would never get this member's writes.
    for address in member_addresses(url) if len(known) == 1 else ():
        others = _members_at(address, dialer)
        if others and all(each.id != known[0].id for each in others):
            raise ConfigError(
                f"{data_dir} has a cluster of its own, and {address} has another: join with an empty directory"
            )
    return False


def _ask(address: str, dialer: Dialer, question: Callable[[ClientCore], _T]) -> _T | None:
    """Return the answer of the member at an address; None if there is none."""
    core = dialer._replace(timeout=_ANSWER_TIMEOUT).open_member(address)
    # An `AuthError` counts as no answer: it means that another cluster uses the address now.
    with contextlib.closing(core), contextlib.suppress(UnavailableError, AuthError):
        return question(core)
    return None


def _id_at(address: str, dialer: Dialer) -> int | None:
    return _ask(address, dialer, lambda core: int(core.member_status(_ANSWER_TIMEOUT)[1]))


def _members_at(address: str, dialer: Dialer) -> list[MemberInfo] | None:
    return _ask(address, dialer, lambda core: members_of(core.members(_ANSWER_TIMEOUT)))


class Joining:
    """A thread that removes an old member with the same name, adds the member and promotes it.

    Each attempt starts from the cluster's current membership, so a restart or an unknown outcome at any step does no
    harm. With `forms`, the member may form a new cluster with empty peers, so the thread first waits until the member
    meets a peer that is not empty.
    """

    def __init__(
        self,
        member: MemberCore,
        url: str,
        data_dir: Path,
        dialer: Dialer,
        *,
        votes: bool,
        forms: bool,
        was_asked: bool,
    ) -> None:
        self._member, self._url, self._dialer, self._votes = member, url, dialer, votes
        self._marker = data_dir / MARKER
        if not forms:
            self._marker.touch()
        self._was_asked = was_asked
        self._adds_from = time.monotonic() + (0 if was_asked else _ADD_TIMEOUT)
        self._client: Client | None = None
        self._stopping, self._connecting = threading.Event(), threading.Lock()
        self._thread = threading.Thread(target=self._run, name="coterie-join", daemon=True)
        #: Why the member has not joined yet. It is empty if the member has joined, or does not need to join.
        self.obstacle = "it has only just started" if self._marker.exists() else ""
        #: Whether the last attempt to join reached a majority of the cluster.
        self.has_majority = False
        #: Whether a member of the cluster has answered.
        self.has_met_cluster = False
        #: The error that caused the member to shut down.
        self.failure: Exception | None = None
        self._thread.start()

    def close(self) -> None:
        """End the thread. The next start of the member continues from here."""
        self._stopping.set()
        self._disconnect()
        self._thread.join()

    def _disconnect(self) -> None:
        with self._connecting:
            if self._client is not None:
                self._client.close()

    def _run(self) -> None:
        try:
            if self._meets_cluster():
                # Add the address of the peer through which this member found the cluster. If the cluster now
                # consists only of members that joined later, none of the configured peers may belong to it.
                if (met := self._member.status()["met_address"]) and met not in member_addresses(self._url):
                    self._url += f",{met}"
                with self._connecting:
                    core = self._dialer.open(self._url, waits=True)
                    self._client = Client(self._url, core, self._dialer.timeout)
                self._keep_trying(self._client)
        except Exception as error:  # noqa: BLE001 - the member's methods raise the error later
            _log.error("%s cannot join %s: %s", self._member.name, self._url, error)
            self.failure = error
            self._member.close()
        finally:
            self._disconnect()

    def _meets_cluster(self) -> bool:
        """Wait until it is known whether the member must join a cluster, and return whether it must."""
        while not self._marker.exists():
            # In a new cluster, `has_met_cluster` becomes true just before a member receives the log. Pause before
            # calling `_was_added`, so that this member does not try to join the cluster that it has just formed.
            has_met_cluster = self._member.status()["has_met_cluster"]
            if self._stopping.wait(_POLL_INTERVAL) or self._member.has_ended() or self._was_added():
                return False
            if has_met_cluster:
                break
        return True

    def _was_added(self) -> bool:
        """Return whether the member became part of a cluster without any action by this thread."""
        return not self._marker.exists() and bool(self._member.status()["members"])

    def _keep_trying(self, client: Client) -> None:
        while not (self._stopping.is_set() or self._member.has_ended()):
            if self._was_added():
                self.obstacle = ""
                return
            try:
                if self._attempt(client):
                    self._marker.unlink()
                    self.obstacle = ""
                    _log.info("%s has joined the cluster", self._member.name)
                    return
            except CoterieError as error:
                # An `AuthError` is not fatal for a member that was started with only `peers`. Such a member may lack
                # the right to add itself, but an administrator may still add it.
                if error is self.failure or (self._was_asked and isinstance(error, AuthError)):
                    raise
                if self._was_added():
                    continue
                if str(error) != self.obstacle and not self._stopping.is_set():
                    _log.warning("%s has not joined %s yet: %s", self._member.name, self._url, error)
                self.obstacle = str(error)
            self._stopping.wait(_RETRY_INTERVAL)

    def _attempt(self, client: Client) -> bool:
        """Take the remaining steps of joining.

        Do nothing and return False if another client has added the member, or may still add it.
        """
        member, members = self._member, client.members
        # Use one client per address. A shared client might keep asking a member that has joined no cluster yet.
        answers = (_members_at(address, self._dialer) for address in member_addresses(self._url))
        self.has_met_cluster = self.has_met_cluster or any(answers)
        try:
            # This request needs a majority, which ensures that the member list below does not come from an isolated
            # member.
            client.status()
        except CoterieError as error:
            self.has_majority = False
            if self.has_met_cluster and isinstance(error, UnavailableError):
                # Replace the error, because it may describe this member, which has not joined, and not the cluster.
                raise UnavailableError("no majority of the voters answers: start the missing ones") from error
            raise
        self.has_majority = True
        listed = next((each for each in members.list() if each.name == member.name), None)
        if listed is not None and listed.id != member.id:
            self._refuse_if_running(listed)
        elif not self._marker.exists() and (listed is not None or time.monotonic() < self._adds_from):
            self.obstacle = ""
            return False
        self._marker.touch()
        self.obstacle = self.obstacle or "it is catching up"
        if listed is not None and listed.id != member.id:
            _log.warning("%s replaces the member of that name, whose data it does not have", member.name)
            members.remove(listed)
            listed = None
        member.admit_peers()
        if listed is None:
            members.add(member.name, member.status()["address"])
        if self._votes and (listed is None or listed.vote is None):
            members.promote(member.id)
        return True

    def _refuse_if_running(self, namesake: MemberInfo) -> None:
        if _id_at(namesake.address, self._dialer) == namesake.id:
            self.failure = ConfigError(
                f"a member named {namesake.name!r} runs at {namesake.address}: choose another name, or stop that one"
            )
            raise self.failure
