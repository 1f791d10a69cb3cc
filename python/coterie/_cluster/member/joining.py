"""Adds a member to a running cluster, or gives it the place of a stopped member of the same name.

The name is the place: while its holder is stopped, an empty directory takes it, and so does a directory that has held
it before. The latter makes a start on a wrong directory harmless. It is safe because that member returns with its own
id, term, vote and log, and gets its vote only by a new change of the membership, after it has caught up.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from coterie._base.system import forks
from coterie._cluster.client.values import MemberInfo, members_of
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member import directories
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.namesakes import NamesakeCheck, NamesakeRunsError
from coterie._cluster.member.probes import Prober
from coterie._coterie import ClientCore, MemberCore
from coterie.exceptions import AuthError, ConfigError, CoterieError, UnavailableError

_log = logging.getLogger("coterie.node")

#: A marker file that stays in a data directory until the member has joined. Without this marker, every restart would
#: join again, and so undo a `demote` or a `remove`. If the file is not empty, it has the role that the member resumes.
MARKER = "joining"
# Seconds between two attempts to join.
_RETRY_INTERVAL = 0.2
# Seconds for which a restarted member waits for a leader before it asks the others why it has none, and asks again.
_CONTACT_TIMEOUT = 0.5
# Seconds for which `close` lets a replacement finish, so that it does not leave the cluster with one voter less.
_FINISH_TIMEOUT = 2.0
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


def must_join(known: Sequence[MemberInfo], url: str, data_dir: Path, dialer: Dialer, *, forms: bool) -> bool:
    """Return whether a member has yet to join the cluster at `url`. `known` are the members in its log."""
    if not known and directories.is_restored(data_dir):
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
    with contextlib.closing(Prober(dialer)) as prober:
        for address in member_addresses(url) if len(known) == 1 else ():
            others = prober.members_at(address)
            if others and all(each.id != known[0].id for each in others):
                raise ConfigError(
                    f"{data_dir} has a cluster of its own, and {address} has another: join with an empty directory"
                )
    return False


def has_contact(member: MemberCore) -> bool:
    """Return whether a member leads or is connected to its leader. The leader refuses a member that was replaced."""
    status = member.status()
    return any(
        each["id"] == status["leader"] and (each["connected"] or each["id"] == member.id)
        for each in status["members"]
    )


class Joining:
    """A thread that removes an old member with the same name, adds the member and promotes it.

    Each attempt starts from the cluster's current membership, so a restart or an unknown outcome at any step does no
    harm. With `forms`, the member may form a new cluster with empty peers, so the thread first waits until the member
    meets a peer that is not empty. If the member has joined before, the thread acts only if the member was replaced
    while it was stopped. Without `joins`, that is all it does. `local` is the member's own client.
    """

    def __init__(
        self,
        member: MemberCore,
        given: Sequence[str],
        local: ClientCore,
        data_dir: Path,
        dialer: Dialer,
        *,
        joins: bool,
        votes: bool,
        forms: bool,
        was_asked: bool,
    ) -> None:
        self._member = member
        self._data_dir = data_dir
        self._dialer = dialer
        self._prober = Prober(dialer)
        self._namesake_check = NamesakeCheck(member, self._prober)
        self._marker = data_dir / MARKER
        self._local = local
        self._identity: directories.Identity | None = None
        self._addresses = list(given)
        if joins and not forms:
            self._marker.touch()
        #: Whether the member may yet take its place back from a replacement.
        self.may_return = not self._marker.exists()
        role = "" if self.may_return else self._marker.read_text("utf-8")
        self._votes = role == "voter" if role else votes
        self._joins = joins
        self._was_asked = was_asked
        self._is_replacing = False
        self._adds_from = time.monotonic() + (0 if was_asked else _ADD_TIMEOUT)
        self._client: Client | None = None
        self._stopping = threading.Event()
        self._connecting = threading.Lock()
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

    @property
    def _url(self) -> str:
        return "coterie://" + ",".join(self._addresses)

    def close(self) -> None:
        """End the thread. The next start of the member continues from here."""
        if self._is_replacing:
            self._thread.join(_FINISH_TIMEOUT)
        self._stopping.set()
        self._prober.close()
        self._disconnect()
        self._thread.join()

    def _disconnect(self) -> None:
        with self._connecting:
            if self._client is not None:
                self._client.close()

    def _run(self) -> None:
        try:
            if self._must_act():
                # Add the address of the peer through which this member found the cluster. If the cluster now
                # consists only of members that joined later, none of the configured peers may belong to it.
                if (met := self._member.status()["met_address"]) and met not in self._addresses:
                    self._addresses.append(met)
                with self._connecting:
                    core = self._dialer.open(self._url, waits=True)
                    self._client = Client(self._url, core, self._dialer.timeout)
                self._keep_trying(self._client)
        except Exception as error:  # noqa: BLE001 - the member's methods raise the error later
            _log.error("%s cannot join %s: %s", self._member.name, self._url, error)
            self.failure = error
            self._member.close()
        finally:
            self.may_return = False
            self._disconnect()

    def _must_act(self) -> bool:
        """Wait until it is known whether the member must join or return, and say whether it must."""
        known = self._members_in_log()
        if known is None:
            return False
        if not known:
            self.may_return = False
            return self._joins and self._meets_cluster()
        own = self._member.id
        self._identity = directories.identity_in(self._data_dir)
        others = [each.address for each in known if each.id != own and each.address]
        self._addresses = list(dict.fromkeys([*self._addresses, *others]))
        if not self.may_return:
            return True
        self._votes = any(each.id == own and each.vote is not None for each in known)
        return self._was_replaced()

    def _members_in_log(self) -> list[MemberInfo] | None:
        """Wait until the member has loaded its store, and return the members that it knows; None if it stops."""
        while not (self._stopping.is_set() or self._member.has_ended()):
            with contextlib.suppress(CoterieError):
                return members_of(self._local.members(_RETRY_INTERVAL))
            forks.wait(self._stopping, _POLL_INTERVAL)
        return None

    def _was_replaced(self) -> bool:
        """Return False when the member has found its leader, or True when a peer with a leader does not list it."""
        asks_at = time.monotonic() + _CONTACT_TIMEOUT
        while not (
            self._member.has_ended()
            or has_contact(self._member)
            or forks.wait(self._stopping, _POLL_INTERVAL)
        ):
            if time.monotonic() < asks_at or self._identity is None:
                continue
            directories.refuse_other_cluster(self._data_dir, self._identity, self._addresses, self._prober)
            for address in self._addresses:
                members = self._prober.members_at(address) or []
                is_missing = all(each.id != self._member.id for each in members)
                is_ours = not directories.is_other_cluster(self._identity, members)
                if is_missing and is_ours and any(each.leads for each in members):
                    # The settings may name this member, too, which has no leader and lists outdated members.
                    peers = [
                        each.address for each in members if each.name != self._member.name and each.address
                    ]
                    self._addresses = list(dict.fromkeys([address, *peers]))
                    return True
            asks_at = time.monotonic() + _CONTACT_TIMEOUT
        return False

    def _meets_cluster(self) -> bool:
        """Wait until it is known whether the member must join a cluster, and return whether it must."""
        while not self._marker.exists():
            # In a new cluster, `has_met_cluster` becomes true just before a member receives the log. Pause before
            # calling `_was_added`, so that this member does not try to join the cluster that it has just formed.
            has_met_cluster = self._member.status()["has_met_cluster"]
            if forks.wait(self._stopping, _POLL_INTERVAL) or self._member.has_ended() or self._was_added():
                return False
            if has_met_cluster:
                break
        return True

    def _was_added(self) -> bool:
        """Return whether the member became part of a cluster without any action by this thread."""
        return not (self.may_return or self._marker.exists()) and bool(self._member.status()["members"])

    def _keep_trying(self, client: Client) -> None:
        while not (self._stopping.is_set() or self._member.has_ended()):
            if self._was_added():
                self.obstacle = ""
                return
            try:
                if self._attempt(client):
                    self.obstacle = ""
                    return
            except CoterieError as error:
                is_refusal = isinstance(error, (NamesakeRunsError, AuthError))
                if is_refusal and self.may_return:
                    _log.warning(
                        "%s was replaced, and stays out of the cluster: %s", self._member.name, error
                    )
                    self.obstacle = ""
                    return
                if isinstance(error, NamesakeRunsError):
                    raise ConfigError(str(error)) from None
                # An `AuthError` is not fatal for a member that was started with only `peers`. Such a member may lack
                # the right to add itself, but an administrator may still add it.
                if error is self.failure or (is_refusal and self._was_asked):
                    raise
                if self._was_added():
                    continue
                if str(error) != self.obstacle and not self._stopping.is_set():
                    _log.warning("%s has not joined %s yet: %s", self._member.name, self._url, error)
                self.obstacle = str(error)
            forks.wait(self._stopping, _RETRY_INTERVAL)

    def _attempt(self, client: Client) -> bool:
        """Take the remaining steps of joining, and return whether nothing is left to do."""
        member = self._member
        members = client.members
        current = self._current_members(client)
        listed = next((each for each in current if each.name == member.name), None)
        if listed is not None and listed.id != member.id:
            if not self._namesake_check.has_stopped(listed, current):
                self.obstacle = self.obstacle or "it is checking that the member of its name has stopped"
                return False
            self._remove(listed, client)
            listed = None
        elif self.may_return:
            return True  # the member is listed after all, or an operator has removed its name
        elif not self._marker.exists() and (listed is not None or time.monotonic() < self._adds_from):
            self.obstacle = ""
            return False  # another client has added the member, or may still add it
        self._marker.touch()
        self.obstacle = self.obstacle or "it is catching up"
        member.admit_peers()
        if listed is None:
            members.add(member.name, member.status()["address"])
        if self._votes and (listed is None or listed.vote is None):
            members.promote(member.id)
        self._marker.unlink()
        _log.info("%s has joined the cluster", member.name)
        return True

    def _current_members(self, client: Client) -> list[MemberInfo]:
        """Return the members of the cluster, of which a majority has just answered."""
        # Use one client per address. A shared client might keep asking a member that has joined no cluster yet.
        self.has_met_cluster = self.has_met_cluster or any(map(self._prober.members_at, self._addresses))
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
        current = client.members.list()
        # A log of one cluster must never get into another, whose leader would take matching terms for matching entries.
        if self._identity is not None and directories.is_other_cluster(self._identity, current):
            self.failure = directories.other_cluster_error(self._data_dir, self._url)
            raise self.failure
        return current

    def _remove(self, namesake: MemberInfo, client: Client) -> None:
        name = self._member.name
        self.obstacle = "it is catching up"
        if self.may_return:
            _log.warning("%s takes its place back from the stopped member that has replaced it", name)
            if self._votes and namesake.vote is None:
                _log.warning("%s stays an observer like that member, until `coterie members promote`", name)
                self._votes = False
            self._marker.write_text("voter" if self._votes else "observer")
            self.may_return = False
        else:
            _log.warning("%s replaces the member of that name, whose data it does not have", name)
            self._marker.touch()
        self._is_replacing = True
        client.members.remove(namesake)
