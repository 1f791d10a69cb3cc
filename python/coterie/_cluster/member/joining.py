"""Adds a member to a running cluster, in place of a member of the same name that has lost its data."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from coterie._cluster.client.values import MemberInfo, members_of
from coterie._cluster.connect.synchronous import Client
from coterie._cluster.connect.urls import member_addresses, open_core
from coterie._coterie import MemberCore
from coterie.exceptions import AuthError, ConfigError, CoterieError, UnavailableError

_log = logging.getLogger("coterie.node")

#: The file that a data directory has until its member has joined. Without it, each start would undo a `demote` or a
#: `remove`.
MARKER = "joining"
# Seconds between two attempts.
_RETRY_INTERVAL = 0.2
# Seconds after which a single member that does not answer counts as stopped.
_ANSWER_TIMEOUT = 2.0


def must_join(known: Sequence[MemberInfo], url: str, data_dir: Path, trust: dict[str, Any]) -> bool:
    """Return whether a member has yet to join the cluster at `url`. Its log names the members `known`."""
    if not known and (data_dir / "restored").exists():
        raise ConfigError("a restored directory starts a new cluster: start it without `join`")
    if not known or (data_dir / MARKER).exists():
        return True
    # A member that was first started without `join` has formed a cluster, of which the others would get no write.
    for address in member_addresses(url) if len(known) == 1 else ():
        answer = _ask(address, trust, "members")
        others = [] if answer is None else members_of(answer)
        if others and all(each.id != known[0].id for each in others):
            raise ConfigError(
                f"{data_dir} has a cluster of its own, and {address} has another: start it without `join`, or join with an empty directory"
            )
    return False


def _ask(address: str, trust: dict[str, Any], question: str) -> Any:
    """Return the answer of the member at an address; None if there is none."""
    core = open_core(f"coterie://{address}", _ANSWER_TIMEOUT, None, **trust, waits=False, stays=True)
    # A process that refuses this one is no member: the address has gone to another cluster.
    with contextlib.closing(core), contextlib.suppress(UnavailableError, AuthError):
        return getattr(core, question)(_ANSWER_TIMEOUT)
    return None


class Joining:
    """A thread that removes an old member with the same name, adds the member and promotes it.

    Each attempt starts from the cluster's current membership, so a restart or an unknown outcome at any step does no harm.
    """

    def __init__(
        self,
        member: MemberCore,
        url: str,
        data_dir: Path,
        timeout: float,
        trust: dict[str, Any],
        *,
        votes: bool,
    ) -> None:
        self._member, self._url, self._trust, self._votes = member, url, trust, votes
        self._marker = data_dir / MARKER
        self._marker.touch()
        self._client = Client(url, open_core(url, timeout, None, **trust), timeout)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="coterie-join", daemon=True)
        #: Why the member has not joined yet; empty once it has.
        self.obstacle = "it has only just started"
        #: Whether the last attempt has reached a majority.
        self.has_majority = False
        #: The error that has ended the member.
        self.failure: Exception | None = None
        self._thread.start()

    def close(self) -> None:
        """End the thread. The next start of the member continues from here."""
        self._stopping.set()
        self._client.close()
        self._thread.join()

    def _run(self) -> None:
        try:
            self._keep_trying()
        except Exception as error:  # noqa: BLE001 - the member raises it
            _log.error("%s cannot join %s: %s", self._member.name, self._url, error)
            self.failure = error
            self._member.close()
        finally:
            self._client.close()

    def _keep_trying(self) -> None:
        while not (self._stopping.is_set() or self._member.has_ended()):
            try:
                self._attempt()
            except AuthError:
                raise
            except CoterieError as error:
                if error is self.failure:
                    raise
                if str(error) != self.obstacle and not self._stopping.is_set():
                    _log.warning("%s has not joined %s yet: %s", self._member.name, self._url, error)
                self.obstacle = str(error)
                self._stopping.wait(_RETRY_INTERVAL)
            else:
                self._marker.unlink()
                self.obstacle = ""
                _log.info("%s has joined the cluster", self._member.name)
                return

    def _attempt(self) -> None:
        member, members = self._member, self._client.members
        try:
            # Needs a majority, so the list that follows is not that of a member which is cut off.
            self._client.status()
        except CoterieError:
            self.has_majority = False
            raise
        self.has_majority = True
        listed = next((each for each in members.list() if each.name == member.name), None)
        if listed is not None and listed.id != member.id:
            self._refuse_if_running(listed)
            _log.warning("%s replaces the member of that name, whose data it does not have", member.name)
            members.remove(listed)
            listed = None
        member.admit_peers()
        if listed is None:
            members.add(member.name, member.status()["address"])
        if self._votes and (listed is None or listed.vote is None):
            members.promote(member.id)

    def _refuse_if_running(self, namesake: MemberInfo) -> None:
        status = _ask(namesake.address, self._trust, "member_status")
        if status is not None and status[1] == namesake.id:
            self.failure = ConfigError(
                f"a member named {namesake.name!r} runs at {namesake.address}: choose another name, or stop that one"
            )
            raise self.failure
