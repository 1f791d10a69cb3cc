"""Members keep their promises, whatever faults hit their processes, clocks, networks and disks.

The seed is printed, and ``COTERIE_CHAOS_SEED`` sets it. ``COTERIE_CHAOS_SECONDS`` sets the duration,
``COTERIE_CHAOS_FAULTS`` the kinds of faults (``kill;pause``), and ``COTERIE_CHAOS_FEATURES`` the features
(``tls;read lease;grace;operations``, or ``none``). A seed determines the features, the faults and their order, but not
the exact times at which faults hit. The files of a failed run are kept.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import secrets
import shutil
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from faults import Faults, small_disk
from judgement import Judgement, await_watches, judge, kept_below_log
from machines import Group, with_faulty_clocks
from operations import archived
from proxy import CLIENT, Link
from support.waiting import eventually
from workload import Plan

SECONDS = float(os.environ.get("COTERIE_CHAOS_SECONDS", "40"))
SEED = int(os.environ.get("COTERIE_CHAOS_SEED") or secrets.randbelow(1 << 32))
# Optional features. Each run has some of them. "operations" are roles, audit files and an archive.
FEATURES = ("grace", "read lease", "tls", "operations")
READ_LEASE = 0.03
# Seconds by which a minority of wrong clocks may move a deadline.
CLOCK_BOUND = 2.0
# New journal files and snapshots come every few seconds, so that crashes hit those moments, too.
# No member lives long enough to discard history by its age, so in a long run the quota has to bound the snapshots.
SETTINGS = {"segment_bytes": 1 << 20, "snapshot_entries": 500, "history": 60.0, "quota": 160 << 20}


@pytest.mark.timeout(SECONDS * 2 + 300)
def test_no_fault_causes_a_lost_write_a_stale_read_or_two_lock_holders(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    features = drawn_features(SEED)
    # With `grace`, locks of clients that are gone are free almost at once, and else only after their time to
    # live. Both have to keep their promises.
    grace = 0.03 if "grace" in features else None
    settings: dict[str, Any] = SETTINGS | ({"read_lease": READ_LEASE} if "read lease" in features else {})
    with capsys.disabled():
        print(
            f"\nchaos: {SECONDS:g} s, COTERIE_CHAOS_SEED={SEED}, with {' and '.join(features) or 'nothing else'}"
        )
    with small_disk(tmp_path / "n4") as why_not, kept_on_failure(tmp_path):
        group = Group(
            tmp_path,
            members=5,
            seed=SEED,
            plan=Plan(),
            grace=grace,
            settings=settings,
            certificates="tls" in features,
            operations="operations" in features,
            environments=with_faulty_clocks(tmp_path, 5),
        )
        try:
            group.start()
            with archived(group) if "operations" in features else contextlib.nullcontext():
                faults, judgement = run(group, SECONDS, None if why_not else "n4")
        finally:
            group.close()
        with capsys.disabled():
            report(faults, judgement, why_not)
        assert not judgement.problems, f"COTERIE_CHAOS_SEED={SEED}: " + "\n".join(judgement.problems[:20])


def test_the_files_of_a_failed_run_are_kept_and_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, kept = tmp_path / "run", tmp_path / "kept"
    kept.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(kept))
    (directory / "n0").mkdir(parents=True)
    (directory / "n0" / "journal").write_bytes(b"what it had written")
    with kept_on_failure(directory):
        pass
    assert not list(kept.iterdir())
    with pytest.raises(ZeroDivisionError) as failure, kept_on_failure(directory):
        raise ZeroDivisionError
    shutil.rmtree(directory)
    [note] = failure.value.__notes__
    [where] = kept.iterdir()
    assert str(where) in note
    assert (where / "n0" / "journal").read_bytes() == b"what it had written"


@pytest.mark.slow
@pytest.mark.skipif(
    "COTERIE_CHAOS_SECONDS" not in os.environ,
    reason="for `make test-chaos`: the machine must carry 300 kB/s on each connection",
)
@pytest.mark.parametrize("start", ["any member", "leader", "former leader"])
def test_a_large_value_arrives_over_slow_lines_and_costs_no_lock_and_no_election(
    tmp_path: Path, start: str
) -> None:
    # The value takes five seconds to the leader, and as long from there to the others. A busy machine may make
    # members wait for some hundred milliseconds, so elections begin later than by default.
    group = Group(
        tmp_path,
        members=3,
        seed=1,
        plan=Plan(),
        outside=0,
        inside=0,
        grace=None,
        settings={"election_timeout": 1.0},
    )
    names, value = [CLIENT, *group.ports], os.urandom(1_500_000)
    try:
        group.start()
        with group.connect() as client:
            client.kv["small"] = "here"
            lock = client.lock("door")
            assert lock.acquire()
            leader = next(member.name for member in client.members if member.leads)
            if start != "any member":
                eventually(lambda: client.status().name == leader)
            if start == "former leader":
                leader = next(name for name in group.ports if name != leader)
                client.members.transfer(leader)
            before = client.status().term

            def interrupt() -> None:
                time.sleep(4.3)
                with group.proxy.links([(CLIENT, leader), (leader, CLIENT)], Link(cut=True)):
                    time.sleep(3.5)

            with (
                group.proxy.links(list(itertools.permutations(names, 2)), Link(delay=0.02, rate=300_000)),
                ThreadPoolExecutor(1) as threads,
            ):
                carried = group.proxy.carried
                # On a busy machine, as on a bad line, nothing may arrive for seconds.
                threads.submit(interrupt)
                client.kv["large"] = value
                carried = group.proxy.carried - carried
                assert client.status().term == before
            assert client.kv["large"] == value
            assert not lock.lost.is_set()
        # Once from the client, at most once from its member to the leader, and once to each of the other members.
        assert carried < (4 if start == "leader" else 5) * len(value)
    finally:
        group.close()


@pytest.mark.slow
def test_a_client_that_calls_refused_writes_acknowledged_is_caught(tmp_path: Path) -> None:
    plan = Plan(lies=True, timeout=0.1)
    group = Group(tmp_path, members=3, seed=1, plan=plan, outside=1, inside=0)
    try:
        group.start()
        group.write()
        for machine in group.members[:2]:
            machine.kill()
        time.sleep(2)
        for machine in group.members[:2]:
            machine.start()
            machine.wait_until_up()
        judgement = end(group)
    finally:
        group.close()
    assert any("lost, though it was acknowledged" in problem for problem in judgement.problems)


def drawn_features(seed: int) -> list[str]:
    """Which of the features a run has."""
    if chosen := os.environ.get("COTERIE_CHAOS_FEATURES"):
        features = [] if chosen == "none" else chosen.split(";")
        assert set(features) <= set(FEATURES), f"features are {', '.join(FEATURES)}"
        return features
    drawn = random.Random(f"features of {seed}")
    return [feature for feature in FEATURES if drawn.random() < 0.5]


@contextlib.contextmanager
def kept_on_failure(directory: Path) -> Iterator[None]:
    """If the context fails, copy the folder to a place that is not cleaned up, and name it in the error."""
    try:
        yield
    except BaseException as error:
        kept = tempfile.mkdtemp(prefix="coterie-chaos-")
        shutil.copytree(directory, kept, dirs_exist_ok=True, symlinks=True)
        error.add_note(f"what the run left behind, journals and records, is kept in {kept}")
        raise


def run(group: Group, seconds: float, disk: str | None) -> tuple[Faults, Judgement]:
    """Inject one fault after the other. After each, a write must be acknowledged."""
    only = os.environ.get("COTERIE_CHAOS_FAULTS", "")
    faults = Faults(group, group.seed, small_disk=disk, only=only)
    group.write()
    with group.connect() as client:
        client.kv.put("session", "", ttl=seconds + 3600)
    until = time.monotonic() + seconds
    try:
        while time.monotonic() < until:
            before = deadline_bounds(group)
            begun = time.monotonic()
            names = faults.round()
            group.check()
            group.write()
            # Members that have all restarted may not agree on the time at once.
            delay = time.monotonic() - begun if "kill all" in names else 0.0
            after = deadline_bounds(group)
            assert after[1] >= before[0] - CLOCK_BOUND, f"a key expires earlier after {names}"
            assert after[0] <= before[1] + CLOCK_BOUND + delay, f"a key expires later after {names}"
    except Exception as error:
        error.add_note(f"COTERIE_CHAOS_SEED={group.seed}, after {dict(faults.counts)}")
        raise
    return faults, end(group)


def deadline_bounds(group: Group) -> tuple[float, float]:
    """Return the earliest and the latest monotonic time at which the key "session" may expire."""
    with group.connect() as client:
        asked = time.monotonic()
        left = client.kv.ttl("session") or 0.0
        return asked + left, time.monotonic() + left


def end(group: Group) -> Judgement:
    """Let the clients finish, and judge the records."""
    for machine in group.machines:
        machine.ask("stop")
    with group.connect() as client:
        kept = kept_below_log(client)
        for number in range(group.plan.locks):
            # The last holder is gone, or has released the lock.
            assert client.lock(f"door{number}", ttl=1.0).acquire(timeout=10), "a lock that nobody can have"
    await_watches(group.directory / "records", kept)
    return judge(group.directory / "records", kept)


def report(faults: Faults, judgement: Judgement, why_not: str) -> None:
    """Print a summary for people."""
    print(f"  load {os.getloadavg()[0]:.1f}")
    print("  faults: " + ", ".join(f"{name} {count}" for name, count in sorted(faults.counts.items())))
    if why_not:
        print(f"  no full disk: {why_not}")
    print("  operations: " + ", ".join(f"{name} {n}" for name, n in sorted(judgement.operations.items())))
    for error, count in judgement.errors.most_common(8):
        print(f"    {count} × {error[:150]}")
    print(
        f"  {judgement.writes} acknowledged writes, {judgement.sections} lock sections, {judgement.events} events"
    )
    for length, begun in judgement.gaps[:3]:
        during = next(
            (
                what
                for start, end, what in faults.under_way
                if start <= begun / 1e9 + length and begun / 1e9 <= end
            ),
            "nothing",
        )
        print(f"  {length:.2f} s without an acknowledged write, during: {during}")
