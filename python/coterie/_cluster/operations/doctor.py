"""Diagnoses a cluster. Each finding has a suggested command, and the root cause comes first."""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from coterie._base.address import split_host_port
from coterie._base.system.console import quote
from coterie._cluster.member.reports import ARCHIVE, Report, is_full
from coterie._cluster.operations.examination import DEBIAN_LOOPBACK, REFUSALS, Facts, Silence

# A certificate is reported this many days before it expires.
_WARNED_DAYS = 30
# A disk is nearly full if its free space is below `_SPARE` times what the next log file and snapshot need.
_SPARE = 4
# A limit counts as nearly reached once usage exceeds this fraction of it.
_NEARLY = 0.8
# A disk counts as slow if several syncs in a row take `_SLOW_SYNC` seconds each, and as hanging if one sync takes
# `_HANGING_SYNC` seconds.
_SLOW_SYNC = 0.2
_HANGING_SYNC = 2.0
# Seconds by which a clock may differ from the others.
_SKEW = 1.0
# The settings that must be equal on all members, and the risk if they differ.
_SHARED_SETTINGS: dict[Literal["quota", "read_lease"], str] = {
    "quota": "their stores diverge when one is full",
    "read_lease": "reads may be stale",
}
_RENEW = "coterie certs DIRECTORY NAME=HOST  # or your own authority; then replace the files, which needs no restart"


class Finding(NamedTuple):
    """A problem of a cluster."""

    #: The kind of fault, as a machine-readable name.
    fault: str
    #: The name or the address of the member that has the fault; None for a fault of the whole cluster.
    member: str | None
    #: The problem and its consequences.
    text: str
    #: The command that fixes the problem, or that shows its cause.
    command: str
    #: The name of the queue whose jobs cannot run; None for other faults.
    queue: str | None = None


def diagnose(facts: Facts) -> list[Finding]:
    """Return the findings that follow from these facts, with the root cause first."""
    findings = [finding for rule in _RULES for finding in rule(facts)]
    # Even if no rule has found a problem, the cluster counts as healthy only if a majority has confirmed its leader.
    if not findings and (facts.store is None or facts.leader is None):
        text = "no majority has confirmed the leader in time"
        return [Finding("no majority", None, text, "coterie status")]
    return findings


# The rules, each of which yields findings. Rules for causes come before the rules for their symptoms.


def _access(facts: Facts) -> Iterator[Finding]:
    """Members that refuse this client, or that this client refuses."""
    for address, silence in facts.silences.items():
        if silence.fault not in REFUSALS:
            continue
        name = next((member.name for member in facts.members if member.address == address), address)
        member = address if name == address else f"{name} ({address})"
        option = REFUSALS[silence.fault]
        why = "their secrets differ" if silence.fault == "wrong secret" else silence.why
        text = f"{member} and this client do not trust each other: {why}"
        command = f"coterie doctor … {option}"
        fault = silence.fault
        if fault in ("certificate expired", "own certificate expired"):
            whose = member if fault == "certificate expired" else "this client"
            fault = "certificate expired"
            text = f"the certificate of {whose} has expired, by the clock of the other end"
            command = _RENEW
        elif facts.answers and fault == "wrong certificate":
            text += ". Other members accept this client, so check the TLS files of this one"
            command = f"{_RENEW}. Only if its options differ, restart it with {option}"
        elif facts.answers:
            text += ". Other members accept this client, so this one was started with other settings"
            command = f"coterie member {quote(name)} … {option}  # restart it with the settings of the other members"
        yield Finding(fault, name, text, command)


def _no_answers(facts: Facts) -> Iterator[Finding]:
    """No member answers, so the list of members is unknown."""
    for address, silence in facts.silences.items():
        if not facts.answers and silence.fault not in REFUSALS:
            name = facts.earlier_names.get(address)
            member = f"{name} ({address})" if name else address
            text = f"{member} does not answer: {silence.why}"
            yield Finding(silence.fault, name or address, text, _remedy(silence, address, name or "NAME"))


def _loopback(facts: Facts) -> Iterator[Finding]:
    """Members on this machine that other machines cannot reach, because their name stands for a loopback address."""
    for address in sorted(facts.loopback_names):
        name = facts.replies[address].name
        host, port = split_host_port(address)
        yield Finding(
            "loopback name",
            name,
            f"{name} ({address}) listens only on {DEBIAN_LOOPBACK}, where other machines cannot reach it: /etc/hosts maps "
            f"{host} to that address, as on Debian and Ubuntu",
            f"coterie member {quote(name)} … --listen 0.0.0.0:{port}  # or remove {_in_comment(host)} from the line {DEBIAN_LOOPBACK} of /etc/hosts, and restart it",
        )


def _lost_majority(facts: Facts) -> Iterator[Finding]:
    """So many voters have lost their data that the remaining voters can never form a majority."""
    wiped = [member.name for member in facts.voters if facts.is_wiped(member)]
    if wiped and 2 * len(wiped) >= len(facts.voters):
        yield Finding(
            "majority lost",
            None,
            f"the cluster has lost its majority: {len(wiped)} of {len(facts.voters)} voters ({', '.join(wiped)}) run with empty "
            "directories. Put their directories back, or restore all members from a backup or from a surviving directory",
            "coterie backup DIRECTORY FILE --accept-loss  # after you have stopped the survivor; then `coterie restore` for each member",
        )


def _silent_members(facts: Facts) -> Iterator[Finding]:
    """Members that do not answer, and the consequences for the majority."""
    answering = {answer.id for answer in facts.answers.values()}
    voters = facts.voters
    follows = ""
    up = len(facts.answers_of(voters))
    if not facts.has_majority:
        follows = f". Writes need {len(voters) // 2 + 1} of {len(voters)} voters, and {up} of them answered"
    for member in facts.members:
        silence = facts.silence_of(member)
        # Other rules report a member that has moved, refuses this client, is still the leader, or has lost its data.
        has_other_rule = member.id in answering or member == facts.majority_leader or facts.is_wiped(member)
        if silence is None or silence.fault in REFUSALS or has_other_rule:
            continue
        fault = silence.fault
        why = silence.why
        command = _remedy(silence, member.address, member.name)
        local = facts.local.get(member.id)
        if local is not None and local.is_suspended:
            fault = "suspended"
            why = "its process is suspended"
            command = f"kill -CONT {local.process}"
        elif local is not None and not local.has_log:
            fault = "log lost"
            why = f"its write-ahead log is missing from {local.path}"
            command = f"coterie member {quote(member.name)} --data-dir NEW_DIRECTORY --peers …  # or --join; it replaces its former self"
        elif local is not None and local.process is None and local.free < _SPARE * local.needed:
            fault = "disk full"
            command = _usage(local.path)
            why = f"its disk is full. {local.free >> 20:,} MiB are free for {local.path}, and it needs {local.needed >> 20:,} MiB"
        text = f"{member.name} ({member.address}) does not answer: {why}{follows}"
        yield Finding(fault, member.name, text, command)
        # Mention the loss of the majority only in the first finding.
        follows = ""


def _leader(facts: Facts) -> Iterator[Finding]:
    """A majority answers, but the leader does not, or there is none."""
    leader = facts.leader
    if not facts.has_majority or (leader and facts.answers_of([leader])):
        return
    if leader is not None:
        silence = facts.silence_of(leader)
        if silence is not None and silence.fault in REFUSALS:
            return  # `_access` reports the cause
        yield Finding(
            "leader unreachable",
            leader.name,
            f"the leader {leader.name} ({leader.address}) does not answer here, but the other members follow it. Clients here "
            "cannot change the membership, and wait longer for answers. A firewall or a wrong --advertise can be the cause",
            _dial(leader.address),
        )
        return
    names = ", ".join(sorted(answer.name for answer in facts.answers_of(facts.voters)))
    text = f"the cluster has no leader, although a majority answers here ({names}): these members do not reach each other"
    command = "nc -vz HOST PORT  # on the machine of each member, with the addresses of the others"
    yield Finding("no leader", None, text, command)


def _cut_off(facts: Facts) -> Iterator[Finding]:
    """Members that answer here, but follow no leader, although there is one."""
    if (leader := facts.majority_leader) is None:
        return
    for answer in facts.member_answers:
        # Skip the leader. Its own answer may predate the election, but the fact that other members follow it
        # proves that it was elected.
        if answer.id in facts.leaderless and answer.id != leader.id:
            yield Finding(
                "cut off",
                answer.name,
                f"{answer.name} answers here, but hears nothing from the leader {leader.name}: the network between them is cut, "
                "maybe in one direction",
                f"{_dial(leader.address)}  # on the machine of {_in_comment(answer.name)}",
            )


def _refusals(facts: Facts) -> Iterator[Finding]:
    """Members that answer here, but do not accept each other."""
    names = {answer.id: answer.name for answer in facts.member_answers}
    pairs = {
        (report["name"], names[peer["id"]]): peer["trouble"]
        for report in facts.reports
        for peer in report["peers"]
        if peer["id"] in names and peer["trouble"] and peer["is_refused"]
    }
    # Blame the member that is involved in the most refused connections.
    for name, _ in Counter(name for pair in pairs for name in pair).most_common(1):
        (one, other), trouble = next(each for each in pairs.items() if name in each[0])
        text = f"{name} and other members do not accept each other. When {one} connects to {other}, {trouble}"
        command = f"coterie logs --grep 'refused|cannot connect'  # then compare the options of {_in_comment(name)} with those of the others"
        yield Finding("member refused", name, text, command)


def _one_way(facts: Facts) -> Iterator[Finding]:
    """Members that follow the leader, but whose messages do not arrive."""
    members = {member.id: member for member in facts.members if member.id not in facts.leaderless}
    for ids in sorted(facts.broken) if facts.leader else ():
        if set(ids) <= set(members):
            sender, receiver = (members[id] for id in ids)
            yield Finding(
                "one-way partition" if ids[::-1] not in facts.broken else "partition",
                sender.name,
                f"nothing that {sender.name} sends arrives at {receiver.name}, although both answer here. The cluster works, but may "
                "not survive the loss of another member. A firewall can be the cause",
                f"{_dial(receiver.address)}  # on the machine of {_in_comment(sender.name)}",
            )


def _unformed(facts: Facts) -> Iterator[Finding]:
    """Members that have never been part of a cluster."""
    by_backup: dict[int | None, list[str]] = {}
    for answer in facts.answers.values():
        if not answer.members:
            # A restored member has an even id, whose upper half identifies the backup.
            # See `backup_of` in `src/net/node/backup.rs`.
            by_backup.setdefault(None if answer.id & 1 else answer.id >> 32, []).append(answer.name)
    if len(by_backup) > 1:
        groups = "; ".join(", ".join(sorted(names)) for names in by_backup.values())
        yield Finding(
            "separate clusters",
            None,
            f"the members form no cluster, because they begin with different data ({groups}): some were restored from another "
            "backup, with another --at, --above, --quota or --peers, or not at all",
            "coterie restore FILE --name NAME --data-dir NEW_DIRECTORY --peers …  # for each member, with the same file and options",
        )
        return
    for address, answer in facts.answers.items():
        is_restored = answer.id & 1 == 0
        # Skip a member that has no cluster yet but can join the existing one by itself. Restored members cannot.
        if not answer.members and (is_restored or not facts.members):
            names = " and ".join(answer.report.get("awaited", ()))
            awaited = names or "the other members in its --peers"
            text = f"{answer.name} ({address}) waits for {awaited}: at the first start, all members must run"
            if is_restored:
                text += ". To go on without them, restore the others again with only themselves in --peers"
            command = "coterie member NAME --data-dir DIRECTORY --peers …  # for each of the others"
            yield Finding("not formed", answer.name, text, command)


def _unjoined(facts: Facts) -> Iterator[Finding]:
    """Empty members that have not joined the existing cluster."""
    for address, answer in facts.answers.items() if facts.members else ():
        if not answer.members and answer.id & 1:  # an odd id means that the member was not restored
            text = (
                f"{answer.name} ({address}) has an empty directory, and has not joined the cluster. It joins by itself "
                "while a majority of the voters runs"
            )
            if address in facts.chains:
                text += (
                    ". With roles, the name in its certificate needs `coterie roles grant NAME --administer`"
                )
            command = f"coterie logs {quote(f'coterie://{address}')}  # if it does not"
            yield Finding("not joined", answer.name, text, command)


def _foreign_members(facts: Facts) -> Iterator[Finding]:
    """Members that answer, but do not belong to the cluster of the others."""
    members = {member.id for member in facts.members}
    for address, answer in facts.answers.items():
        if not answer.members or answer.id in members:
            continue
        if not members.isdisjoint(member.id for member in answer.members):
            text = f"{answer.name} ({address}) still runs, but was removed from the cluster: it serves no requests"
            command = "kill PID  # on its machine; to add it again, start it with a new directory"
            yield Finding("removed", answer.name, text, command)
            continue
        names = [member.name for member in facts.members]
        # Restored members have even ids, unless an earlier release restored them.
        if any(id & 1 == 0 for id in (answer.id, *members)):
            cause = "one of the two was made by a restore"
        elif len(answer.members) > 1 and any(member.name in names for member in answer.members):
            cause = "one of the two was formed by members that had lost their directories, or by a restore"
        else:
            cause = "they were first started without each other in their --peers"
        state = "has no leader now" if answer.leader is None else "accepts writes"
        yield Finding(
            "separate clusters",
            answer.name,
            f"{answer.name} ({address}) does not belong to the cluster of {', '.join(names)}, but to another one, which {state}: "
            f"{cause}. Its directory may have the only copy of some writes, so do not delete or empty it. Save its keys, and decide "
            f"which cluster to keep. To add {answer.name} to the other one, move its directory aside, and start it with a new one",
            # Suggest a backup from the directory, because a member without a majority refuses a backup by URL.
            f"coterie backup DIRECTORY FILE --accept-loss  # on its machine, after you have stopped {_in_comment(answer.name)}; the directory keeps its data",
        )


def _moved(facts: Facts) -> Iterator[Finding]:
    """Members that answer, but not where the others look for them."""
    for address, answer in facts.answers.items():
        member = next((member for member in facts.members if member.id == answer.id), None)
        if member is not None and facts.silence_of(member):
            text = f"{answer.name} answers at {address}, but the cluster looks for it at {member.address}, where it does not"
            command = f"coterie member {quote(answer.name)} --advertise {quote(address)} --peers …  # with the new addresses of all members"
            yield Finding("changed address", answer.name, text, command)


def _late(facts: Facts) -> Iterator[Finding]:
    leader = facts.majority_leader
    for answer in facts.late:
        if leader is not None and answer.leader == leader.id:
            yield Finding(
                "behind",
                answer.name,
                f"{answer.name} is {facts.committed - answer.applied:,} entries behind, and does not catch up within a second: "
                "its disk, its CPU or its network is slow, or it has just started",
                "coterie status  # again, to see whether it catches up",
            )


def _store(facts: Facts) -> Iterator[Finding]:
    if facts.store is None:
        return
    size = facts.store.size
    alarm = facts.store.alarm
    quota = min((report["quota"] for report in facts.reports), default=None)
    usage = f"the store has {size:,} " + (f"of the {quota:,} bytes of its quota" if quota else "bytes")
    if alarm and quota and size <= _NEARLY * quota:
        return  # it has room, and is about to accept writes again
    if is_full(size, quota, alarm=alarm):
        yield Finding(
            "store full",
            None,
            f"{usage}, and is full: it refuses writes that add data. Raise the quota, or delete keys. "
            "A full store discards its history, also for an archive that has not caught up",
            f"coterie member NAME … --quota {2 * max(size, quota or 0)}  # restart the members one by one, if they have that much memory",
        )
    elif quota and size > _NEARLY * quota:
        text = f"{usage}. When it is full, it refuses writes that add data"
        command = 'python -c "import coterie; print(coterie.connect(URL).kv.count(PREFIX))"  # to find keys to delete'
        yield Finding("store nearly full", None, text, command)


def _disk(facts: Facts) -> Iterator[Finding]:
    for report in facts.reports:
        name = report["name"]
        free = report["disk_free"]
        needed = report["disk_needed"]
        if free is not None and free < _SPARE * needed:
            yield Finding(
                "disk nearly full",
                name,
                f"the disk of {name} is nearly full: {free >> 20:,} MiB are free for {report['folder']}, and the next "
                f"files need {needed >> 20:,} MiB. When they do not fit, the member stops",
                f"{_usage(report['folder'])}  # on the machine of {_in_comment(name)}",
            )


def _slow_disk(facts: Facts) -> Iterator[Finding]:
    for report in facts.reports:
        name = report["name"]
        running = report["syncing_for"] or 0
        last = report["sync_seconds"] or 0
        # Compare with the last sync too, because a long sync is normal on a disk that is always slow.
        if running > max(_HANGING_SYNC, 2 * last):
            fault = "hanging disk"
            symptom = f"has not finished a sync for {running:.1f} s"
        elif last > _SLOW_SYNC:
            fault = "slow disk"
            symptom = f"has taken {last:.2f} s or more for each of its last syncs"
        else:
            continue
        yield Finding(
            fault,
            name,
            f"the disk of {name} ({report['folder']}) {symptom}, where a few milliseconds are normal. Writes wait for it unless a majority "
            "has faster disks",
            f"iostat -x 1  # on the machine of {_in_comment(name)}, to see whether the disk is busy or failing",
        )


def _clocks(facts: Facts) -> Iterator[Finding]:
    """Members whose clock differs from that of most machines, including this machine."""
    offsets = [0, *(report["ahead"] for report in facts.reports)]
    # Choose the offset that agrees with the most others. On a tie, the first one wins, so this machine is preferred.
    usual = max(offsets, key=lambda offset: sum(abs(other - offset) <= _SKEW for other in offsets))
    for report in facts.reports:
        if abs(ahead := report["ahead"] - usual) > _SKEW:
            yield Finding(
                "wrong clock",
                report["name"],
                f"the clock of {report['name']} is {abs(ahead):,.1f} s {'ahead' if ahead > 0 else 'behind'}. Locks and elections do not "
                "depend on it, but certificates, the times in logs and in the audit trail, and delays of queues do. "
                + _describe_expiry(report),
                f"timedatectl set-ntp true  # on the machine of {_in_comment(report['name'])}",
            )


def _describe_expiry(report: Report) -> str:
    """Return what a member's wrong clock means for expiring keys."""
    if report["clock_skew"] is None:
        return (
            "The cluster's time is unknown, because no majority of its clocks agrees, so keys may expire late"
        )
    return "Expiring keys follow the clocks of most voters"


def _settings(facts: Facts) -> Iterator[Finding]:
    """Members whose --quota differs from the cluster's, or whose shared settings differ from those of most members."""
    for report in facts.reports:
        if (wanted := report["quota_setting"]) not in (None, report["quota"]):
            yield Finding(
                "different settings",
                report["name"],
                f"{report['name']} has --quota {wanted}, and the cluster's quota is {report['quota']}. The leader's option applies. "
                "Give all members the same value, or the quota changes with the leader",
                f"coterie member {quote(report['name'])} … --quota {report['quota']}  # or restart the others with --quota {wanted}",
            )
    for setting, risk in _SHARED_SETTINGS.items():
        usual = statistics.mode([report[setting] for report in facts.reports] or [None])
        for report in facts.reports:
            if report[setting] != usual:
                option = f"--{setting.replace('_', '-')}"
                text = f"{report['name']} has {option} {report[setting]}, and other members have {usual}. All must have the same, or {risk}"
                command = f"coterie member {quote(report['name'])} … {option} {str(usual).lower()}"
                yield Finding("different settings", report["name"], text, command)


def _versions(facts: Facts) -> Iterator[Finding]:
    """Members that have used an earlier format than others for longer than an upgrade takes."""
    earlier = {
        peer["id"]: (peer["format"], report["format"], peer["format_for"])
        for report in facts.reports
        for peer in report["peers"]
        if peer["format"] is not None
        and peer["format"] < report["format"]
        and peer["format_for"] > facts.upgrade_time
    }
    for member in (member for member in facts.members if member.id in earlier):
        version, newest, seconds = earlier[member.id]
        yield Finding(
            "mixed versions",
            member.name,
            f"{member.name} has used format {version} for {seconds / 60:,.0f} minutes, while other members have format {newest}. "
            "The new format's features do not work until all members have it",
            f"coterie --version  # on the machine of {_in_comment(member.name)}; install the new release there, and restart it without --format-version",
        )


def _archive(facts: Facts) -> Iterator[Finding]:
    if facts.archive is None:
        return
    location, runs, gap = facts.archive
    if not runs:
        yield Finding(
            "archive stopped",
            None,
            f"nothing is archived to {location}: the archiver has ended, or is waiting for that location to work again, as its log then says. "
            "Changes are lost for the archive when the cluster discards its history. If the archive is no longer wanted, delete "
            f"the key {ARCHIVE}place",
            f"coterie archive URL {quote(location)}  # unless it runs",
        )
    if gap:
        text = f"the archive at {location} lacks the changes {gap}: these states cannot be restored, but later ones can"
        command = (
            f"python -c \"import coterie; coterie.connect(URL).kv.delete('{ARCHIVE}gap')\"  # to accept that"
        )
        yield Finding("archive gap", None, text, command)


def _files(facts: Facts) -> Iterator[Finding]:
    for report in facts.reports:
        name = report["name"]
        files = report["files"]
        limit = report["files_max"]
        if files and limit and files > _NEARLY * limit:
            yield Finding(
                "few file descriptors",
                name,
                f"{name} has {files:,} open files and connections, and its process may have {limit:,}: "
                "soon it refuses clients. LimitNOFILE= of systemd or `ulimit -n` set this for the next start",
                f"prlimit --pid {report['process']} --nofile={max(16384, 2 * limit)}  # on the machine of {_in_comment(name)}",
            )


def _clients(facts: Facts) -> Iterator[Finding]:
    for report in facts.reports:
        name = report["name"]
        limit = report.get("clients_max")
        if limit and report["connections"] >= limit:
            yield Finding(
                "too many clients",
                name,
                f"{name} refuses new clients, because it has reached its limit of {limit:,}. "
                "Close the clients that are not in use, or restart it with a higher limit",
                f"coterie member {quote(name)} … --clients-max {2 * limit}",
            )


def _certificates(facts: Facts) -> Iterator[Finding]:
    for report in facts.reports:
        name = report["name"]
        recheck = f"coterie doctor URL  # again, after you have corrected the file of {_in_comment(name)}"
        if trouble := report["certificate_trouble"]:
            text = f"{name} cannot use the files of its certificate ({trouble}). It keeps running for now, but would not start again"
            is_of_authority = report["is_authority_unusable"]
            if is_of_authority:
                text += ", and ignores all changes in that file, revocations too"
            yield Finding("certificate unusable", name, text, recheck if is_of_authority else _RENEW)
        if trouble := report["secret_trouble"]:
            text = f"{name} cannot use the file of its secret ({trouble}). It keeps the earlier one, but would not start again"
            yield Finding("secret unusable", name, text, recheck)


def _expiries(facts: Facts) -> Iterator[Finding]:
    """Certificates that expire soon in the chains of the members and of this client, authorities included."""
    chains = [(answer.name, facts.chains.get(address, [])) for address, answer in facts.answers.items()]
    authorities = set()
    for name, chain in [*chains, (None, facts.chain)]:
        for number, certificate in enumerate(chain):
            days = int((certificate.expires - time.time()) // 86_400)
            if days >= _WARNED_DAYS:
                continue
            when = f"expires in {days} days" if days >= 0 else "has expired"
            if certificate.is_authority:
                authorities.add(when)
                continue
            subject = "an intermediate certificate in the chain" if number else "the certificate"
            text = f"{subject} of {name or 'this client'} {when}. After that, no member or client accepts it"
            yield Finding("certificate expires", name, text, _RENEW)
    for when in sorted(authorities):
        text = f"the certificate of the authority {when}. Members do not check its date, but other programs refuse every certificate that it has signed"
        command = "cat NEW_AUTHORITY >> AUTHORITY_FILE  # on all machines; then replace the certificates, which needs no restart"
        yield Finding("certificate expires", None, text, command)


_RULES: tuple[Callable[[Facts], Iterator[Finding]], ...] = (
    _access,
    _no_answers,
    _loopback,
    _unformed,
    _foreign_members,
    _moved,
    _refusals,
    _leader,
    _lost_majority,
    _silent_members,
    _unjoined,
    _cut_off,
    _one_way,
    _slow_disk,
    _store,
    _disk,
    _files,
    _clients,
    _late,
    _settings,
    _clocks,
    _certificates,
    _expiries,
    _archive,
    _versions,
)


def _in_comment(name: str) -> str:
    """Return a name for a command's comment. A line break would end the comment, and interactive zsh has none."""
    return quote(repr(name)[1:-1])


def _usage(path: Path | str) -> str:
    """Return the command that shows the largest directories on the disk of `path`."""
    return f'du -xhd1 "$(findmnt -no TARGET -T {quote(str(path))})" | sort -h'


def _remedy(silence: Silence, address: str, name: str = "NAME") -> str:
    host, port = split_host_port(address)
    remedies = {
        "stopped": f"coterie member {quote(name)} --data-dir DIRECTORY --listen {quote(address)}  # on its machine, with the same options as before; with an empty directory, never without --peers or --join",
        "replaced": f"coterie members remove {quote(name)}  # if its data is lost; otherwise start it at another address",
        "silent": f"ss -ltnp 'sport = :{port}'  # on its machine, to see which process listens there",
    }
    return remedies.get(silence.fault, f"ping -c 3 {quote(host)}")


def _dial(address: str) -> str:
    host, port = split_host_port(address)
    return f"nc -vz {quote(host)} {port}"
