"""Collects the facts about a cluster that the rules of `doctor` check.

::

    addresses ──► ask each member ──► its status, its report, and the members that it knows ──► ask those, too
    data directories and processes on this machine ──► why a member does not answer
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import socket
import time
from collections.abc import Iterable
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from coterie._base.address import split_host_port
from coterie._base.system import usage
from coterie._cluster.client.values import MemberInfo
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.reports import (
    ArchiveState,
    MemberView,
    Report,
    StoreStatus,
    archive_state,
    latest_view,
    store_status,
    view_of,
)
from coterie._cluster.operations.chains import Certificate, chain_at, path_of
from coterie.exceptions import AuthError, CoterieError, UnavailableError, UnknownOutcomeError

#: By default, members may run different releases for this many seconds before `coterie doctor` reports it.
UPGRADE_TIME = 3600.0
# The number of members that are asked at the same time.
_THREADS = 16
# Seconds to wait for an election before reporting that the cluster has no leader.
_ELECTION = 1.5
# The timeout, in seconds, for a plain TCP connection that probes an unresponsive member.
_CONNECT = 0.5
#: The address that Debian and Ubuntu give to a machine's own name in /etc/hosts.
DEBIAN_LOOPBACK = "127.0.1.1"
# The option that fixes each kind of refusal. `dial_failure` in `src/bindings/cluster/client/convert.rs` names the kinds.
REFUSALS = {
    "wrong cluster": "--cluster NAME",
    "no credentials": "--secret-file FILE  # or the --tls options, if the members have certificates",
    "wrong secret": "--secret-file FILE  # or set COTERIE_SECRET or COTERIE_SECRET_FILE",
    "wrong version": "# with the release of the members",
    "certificate expired": "",
    "own certificate expired": "",
    "wrong certificate": "--tls-certificate FILE --tls-key FILE --tls-authority FILE",
}


class Silence(NamedTuple):
    """Why a member did not answer."""

    fault: str
    why: str


class _Local(NamedTuple):
    """The directory and the process of a member on this machine that does not answer."""

    path: Path
    free: int
    needed: int
    process: int | None
    is_suspended: bool
    has_log: bool


@dataclass
class Facts:
    """The known facts about a cluster."""

    # The replies, keyed by address. A member may have several addresses, for example if one is a service name.
    replies: dict[str, MemberView] = field(default_factory=dict)
    silences: dict[str, Silence] = field(default_factory=dict)
    local: dict[int, _Local] = field(default_factory=dict)
    # The highest commit index in the first round of answers.
    committed: int = 0
    # The ids of the members that had no leader at every check.
    leaderless: set[int] = field(default_factory=set)
    # The certificate of each member and its issuers, keyed by address.
    chains: dict[str, list[Certificate]] = field(default_factory=dict)
    # This client's certificate and its issuers.
    chain: list[Certificate] = field(default_factory=list)
    # The state of the store, once a majority has confirmed the leader.
    store: StoreStatus | None = None
    archive: ArchiveState | None = None
    # The sender and receiver ids of each link that was broken at every check.
    broken: set[tuple[int, int]] = field(default_factory=set)
    # How many seconds members may use different format versions before `coterie doctor` reports it.
    upgrade_time: float = UPGRADE_TIME
    # The addresses of members whose names this machine resolves to `DEBIAN_LOOPBACK`.
    loopback_names: set[str] = field(default_factory=set)
    # The names of the members at an earlier examination, keyed by address.
    earlier_names: dict[str, str] = field(default_factory=dict)

    @property
    def answers(self) -> dict[str, MemberView]:
        """One answer for each member, keyed by address. The address that the cluster has for a member is preferred."""
        known = {(member.id, member.address) for member in self.members}
        addresses: dict[int, str] = {}
        for address, answer in self.replies.items():
            if answer.id not in addresses or (answer.id, address) in known:
                addresses[answer.id] = address
        return {address: self.replies[address] for address in addresses.values()}

    def silence_of(self, member: MemberInfo) -> Silence | None:
        """Return why a member does not answer at its address; None if it does."""
        other = self.replies.get(member.address)
        if other is None or other.id == member.id:
            return self.silences.get(member.address)
        return Silence("replaced", f"another member answers there, {other.name} with the id {other.id:016x}")

    def is_wiped(self, member: MemberInfo) -> bool:
        """Return whether an empty member with the same name answers at this member's address."""
        other = self.replies.get(member.address)
        return other is not None and other.id != member.id and other.name == member.name and not other.members

    @property
    def members(self) -> list[MemberInfo]:
        """The latest membership that any member knows."""
        latest = latest_view(self.replies.values())
        return sorted(latest.members, key=lambda member: member.name) if latest else []

    @property
    def voters(self) -> list[MemberInfo]:
        """The members that vote."""
        return [member for member in self.members if member.vote is not None]

    def answers_of(self, members: list[MemberInfo]) -> list[MemberView]:
        """Return the answers of these members."""
        ids = {member.id for member in members}
        return [answer for answer in self.answers.values() if answer.id in ids]

    @property
    def member_answers(self) -> list[MemberView]:
        """The answers of the current members. Other processes may answer too, such as removed members."""
        return self.answers_of(self.members)

    @property
    def has_majority(self) -> bool:
        """Whether more than half of the voters answer."""
        return 2 * len(self.answers_of(self.voters)) > len(self.voters)

    @property
    def leader(self) -> MemberInfo | None:
        """The leader according to the answer with the latest term, among the answers that name a leader."""
        following = [answer for answer in self.member_answers if answer.leader is not None]
        latest = max(following, key=lambda answer: answer.term, default=None)
        return next((member for member in self.members if latest and member.id == latest.leader), None)

    @property
    def majority_leader(self) -> MemberInfo | None:
        """The leader; None unless a majority answers."""
        return self.leader if self.has_majority else None

    @property
    def is_settled(self) -> bool:
        """Whether a leader answers, and all members that answer follow it. Otherwise an election may be under way."""
        leaders = {answer.leader for answer in self.member_answers}
        return len(leaders) == 1 and any(answer.id in leaders for answer in self.member_answers)

    @property
    def reports(self) -> list[Report]:
        """The reports of the members, in the order of their names."""
        by_name = {answer.name: answer.report for answer in self.member_answers}
        return [by_name[name] for name in sorted(by_name)]

    def check_network(self, *, is_first: bool) -> None:
        """Update `leaderless` and `broken` from the latest answers."""
        leaderless = {answer.id for answer in self.answers.values() if answer.leader is None}
        answering = {answer.id for answer in self.answers.values()}
        broken = set()
        for member_report in self.reports:
            leads = self.leader is not None and self.leader.id == member_report["id"]
            # A leader hears from its followers after each heartbeat. Other members only ping every five seconds.
            limit = max(1.0, 3 * member_report["election_timeout"]) if leads else 12.0
            for peer in (peer for peer in member_report["peers"] if peer["id"] in answering):
                if peer["silent_for"] > limit:
                    broken.add((peer["id"], member_report["id"]))
                if not peer["connected"]:
                    broken.add((member_report["id"], peer["id"]))
        # Keep only the faults that every check has seen, so that an election or a reconnect is not reported.
        self.leaderless = leaderless if is_first else self.leaderless & leaderless
        self.broken = broken if is_first else self.broken & broken

    @property
    def late(self) -> list[MemberView]:
        """The members that have not yet applied the entries that were committed when the first answers came."""
        return [answer for answer in self.member_answers if answer.applied < self.committed]


def gather(url: str, dialer: Dialer, data_dirs: Iterable[str] = ()) -> Facts:
    """Ask all members of a cluster. If a problem may be transient, keep asking for a short time.

    `data_dirs` are the directories of stopped members on this machine.
    """
    facts = Facts()
    until = time.monotonic() + max(dialer.timeout, _ELECTION)
    _ask_all(facts, member_addresses(url), dialer)
    # Measure the followers' lag against this fixed index. Under load, they always trail the current commit index.
    facts.committed = max((answer.committed for answer in facts.member_answers), default=0)
    is_late = False
    is_first = True
    while facts.has_majority:
        facts.check_network(is_first=is_first)
        if (facts.is_settled or is_late) and facts.store is None and facts.leader is not None:
            _read_store(facts, facts.leader.address, dialer)
        if is_late or (facts.store is not None and not facts.late and not facts.broken):
            break
        # Ask again, because an election may have taken place while we waited for an unresponsive member. The
        # first answers would then be out of date.
        is_late = time.monotonic() > until
        is_first = False
        time.sleep(0.1)
        _ask_all(facts, list(facts.replies), dialer)
    # Check only members without a leader. A name that resolves to loopback is harmless if all members share a machine.
    facts.loopback_names = {
        address for address, it in facts.replies.items() if it.leader is None and _is_loopback_name(address)
    }
    if facts.silences:
        facts.local = _find_local({member.id for member in facts.members}, data_dirs)
    if tls := _tls_paths(dialer):
        certificate, _, authority = tls
        facts.chain = path_of(Path(certificate).read_bytes(), authority)
    return facts


def _ask_all(facts: Facts, addresses: list[str], dialer: Dialer) -> None:
    """Ask the members at these addresses, and all other members that they name."""
    tls = _tls_paths(dialer)

    def ask(address: str) -> MemberView | Silence:
        answer = _ask(address, dialer)
        if tls and isinstance(answer, MemberView):
            facts.chains[address] = chain_at(address, tls, dialer.timeout)
        return answer

    with ThreadPoolExecutor(_THREADS) as threads:
        # A silent member is not asked again, because each attempt may take the whole timeout.
        known = {*addresses, *facts.silences}
        asked = {threads.submit(ask, address): address for address in dict.fromkeys(addresses)}
        while asked:
            for done in wait(asked, return_when=FIRST_COMPLETED).done:
                address = asked.pop(done)
                answer = done.result()
                facts.replies.pop(address, None)
                if isinstance(answer, Silence):
                    facts.silences[address] = answer
                    continue
                facts.replies[address] = answer
                more = {member.address for member in answer.members if member.address} - known
                known |= more
                asked.update({threads.submit(ask, other): other for other in more})
    # The order of the findings must not depend on which member has answered first.
    facts.replies = dict(sorted(facts.replies.items()))
    facts.silences = dict(sorted(facts.silences.items()))


def _ask(address: str, dialer: Dialer) -> MemberView | Silence:
    until = time.monotonic() + dialer.timeout
    while True:
        core = dialer.open_member(address)
        try:
            return view_of(core, dialer.timeout)
        except CoterieError as error:
            cause, why = core._dial_failure(address) or _failure_of_request(error)  # noqa: SLF001 - only members have it
            if cause in REFUSALS:
                return Silence(cause, why)
            silence = _explain(address, cause, why)
            # Retry only if the port is open. With any other fault, the member is unlikely to answer in time.
            if silence.fault != "silent" or time.monotonic() > until:
                return silence
        finally:
            core.close()


def _failure_of_request(error: CoterieError) -> tuple[str, str]:
    """Return the cause and the message for an error that no failed attempt to connect explains."""
    if isinstance(error, AuthError):
        return "wrong certificate", str(error)
    return "timeout" if isinstance(error, UnavailableError | UnknownOutcomeError) else "other", str(error)


def _read_store(facts: Facts, address: str, dialer: Dialer) -> None:
    """Read the state of the store and of the archive, which needs a majority."""
    core = dialer.open(f"coterie://{address}")
    timeout = dialer.timeout
    with contextlib.closing(core), contextlib.suppress(CoterieError):
        facts.store = store_status(core, timeout)
        facts.archive = archive_state(core, timeout)


def _tls_paths(dialer: Dialer) -> list[str]:
    """Return the paths of the certificate, the key and the authority. Commands always pass paths, never bytes."""
    return [os.fsdecode(file) for file in dialer.tls or ()]


def _explain(address: str, cause: str, reason: str) -> Silence:
    """Return why a member does not answer. A plain connection shows whether its process or its machine is gone."""
    host, port = split_host_port(address)
    is_closed = False
    try:
        connection = socket.create_connection((host, port), _CONNECT)
        # A forwarded port without a server behind it accepts the connection, and closes it at once.
        with connection, contextlib.suppress(TimeoutError):
            is_closed = connection.recv(1) == b""
    except ConnectionRefusedError:
        why = "it does not run, because nothing listens there"
        if _is_name(host):
            why += (
                f". If it runs, /etc/hosts on its machine may map {host} to {DEBIAN_LOOPBACK}, as on Debian"
            )
        return Silence("stopped", why)
    except ConnectionError:
        # A port forwarder may also reset the connection, even before the connect call has returned.
        is_closed = True
    except socket.gaierror as error:
        return Silence("unknown host", f"the name of its host cannot be resolved ({error.strerror})")
    except OSError as error:
        return Silence("unreachable", f"its machine cannot be reached ({error.strerror or error})")
    if is_closed:
        return Silence("stopped", "its port is forwarded, but nothing listens behind it")
    if cause == "timeout":
        return Silence("silent", "its port is open, but its process hangs or is suspended")
    return Silence("silent", f"something listens there, but {reason}")


def _is_name(host: str) -> bool:
    """Return whether a host is the name of a machine, and not an IP address or `localhost`."""
    return host != "localhost" and not re.fullmatch(r"[\d.]+|.*:.*", host)


def _is_loopback_name(address: str) -> bool:
    """Return whether a member listens only on `DEBIAN_LOOPBACK`, because this machine resolves its name to that."""
    host, port = split_host_port(address)
    try:
        if _is_name(host) and socket.gethostbyname(host) == DEBIAN_LOOPBACK:
            # If the member listens on all interfaces, this connection succeeds, and there is no problem.
            socket.create_connection(("127.0.0.1", port), _CONNECT).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


# Members on this machine


def _find_local(ids: set[int], data_dirs: Iterable[str]) -> dict[int, _Local]:
    """Return the directories and processes of these members by id, as far as this user may see them."""
    by_id = {}
    for held in (Path(directory, "LOCK").resolve() for directory in data_dirs):
        with contextlib.suppress(OSError, ValueError, KeyError):
            by_id[_member_id(held.parent)] = _measure(held.parent, held.parent, None)
    # A running member holds a lock on the file LOCK in its directory.
    for file in usage.files_of_lock_holders():
        if file.path.name == "LOCK":
            # The process may end meanwhile, or not be a member.
            with contextlib.suppress(OSError, ValueError, KeyError):
                directory = file.our_path.parent
                by_id[_member_id(directory)] = _measure(directory, file.path.parent, file.process)
    return {id: local for id, local in by_id.items() if id in ids}


def _member_id(directory: Path) -> int:
    return int(json.loads((directory / "member.json").read_bytes())["member_id"], 16)


def _measure(directory: Path, path: Path, process: int | None) -> _Local:
    """Return how much space a member's disk has and needs for its next files, and whether its process is suspended."""
    free = shutil.disk_usage(directory).free
    sizes = [[file.stat().st_size for file in (directory / part).glob("*")] for part in ("wal", "snap")]
    # The next file of the write-ahead log and the next snapshot will be about as large as the largest ones.
    needed = sum(max(each, default=0) for each in sizes)
    is_suspended = process is not None and usage.is_suspended(process)
    return _Local(path, free, needed, process, is_suspended, has_log=any(sizes[0]))
