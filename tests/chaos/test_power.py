"""Acknowledged writes survive when the power of all members fails at once, again and again.

SIGKILL alone loses nothing, because the page cache survives it. So members run with the shim of
``tests/chaos/power_loss``. After they are killed, some or all of the changes that they had not synced are undone, as a
seed decides. ``make test-power`` builds the shim.
"""

from __future__ import annotations

import contextlib
import os
import random
import secrets
import subprocess
import time
from pathlib import Path

import pytest

from judgement import Judgement, await_watches, judge, kept_below_log
from machines import Group, Machine
from workload import Plan

SECONDS = float(os.environ.get("COTERIE_POWER_SECONDS", "15"))
SEED = int(os.environ.get("COTERIE_CHAOS_SEED") or secrets.randbelow(1 << 32))
SHIM = Path(os.environ.get("COTERIE_PRELOAD", Path(__file__).parents[2] / "target" / "preload" / "debug"))
# These settings cause new files and snapshots all the time, because those are the moments when names can be
# lost.
SETTINGS = {"segment_bytes": 1 << 16, "snapshot_entries": 60, "history": 60.0}
PLAN = Plan(pace=0.004)

pytestmark = pytest.mark.skipif(
    not (SHIM / "libpreload.so").exists(), reason=f"{SHIM} has no shim: make test-power builds it"
)


@pytest.mark.timeout(SECONDS * 2 + 200)
def test_acknowledged_writes_survive_a_power_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    drawn = random.Random(SEED)
    group = grouped(tmp_path)
    rounds = writes = 0
    try:
        group.start()
        group.write()
        until = time.monotonic() + SECONDS
        # In a short run, every failure may come at a moment when all is synced.
        while time.monotonic() < until or (not writes and rounds < 20):
            time.sleep(drawn.uniform(0.05, 0.6))
            writes += fail_power(group, 0 if rounds == 0 else drawn.randrange(1, 1 << 32))
            rounds += 1
            if drawn.random() < 0.3:
                # Let the power fail again while the members start.
                start(group)
                time.sleep(drawn.uniform(0, 0.4))
                writes += fail_power(group, drawn.randrange(1, 1 << 32))
                rounds += 1
            start(group)
            for machine in group.members:
                machine.wait_until_up()
            group.write()
        judgement = end(group)
    except Exception as error:
        error.add_note(f"COTERIE_CHAOS_SEED={SEED}, in round {rounds}")
        raise
    finally:
        group.close()
    with capsys.disabled():
        print(
            f"\npower: COTERIE_CHAOS_SEED={SEED}; lost {rounds} times, with {writes} changes of files and names, which "
            f"nobody had been promised; {judgement.writes} acknowledged writes; load {os.getloadavg()[0]:.1f}"
        )
    assert writes > 0, "nothing was ever lost: the shim does not work"
    assert not judgement.problems, f"COTERIE_CHAOS_SEED={SEED}: " + "\n".join(judgement.problems[:20])


@pytest.mark.slow
@pytest.mark.timeout(100)
def test_disks_that_only_say_that_they_have_synced_are_caught(tmp_path: Path) -> None:
    group = grouped(tmp_path, lies=True)
    try:
        group.start()
        group.write()
        time.sleep(0.5)
        fail_power(group, 0)
        start(group)
        for machine in group.members:
            machine.wait_until_up()
        # The members have lost their old sessions, whose numbers new sessions may get, so a write may fail at
        # first.
        while True:
            with contextlib.suppress(TimeoutError):
                group.write()
                break
        judgement = end(group)
    finally:
        group.close()
    assert any("lost, though it was acknowledged" in problem for problem in judgement.problems)


def grouped(directory: Path, *, lies: bool = False) -> Group:
    names = [f"n{number}" for number in range(3)]
    environments = {
        name: {
            "LD_PRELOAD": str(SHIM / "libpreload.so"),
            "PRELOAD_FOLDER": str(directory / name),
            "PRELOAD_LOG": str(directory / f"{name}.undo"),
            "PRELOAD_LIES": "1" if lies else "0",
        }
        for name in names
    }
    return Group(
        directory,
        members=3,
        seed=SEED,
        plan=PLAN,
        outside=1,
        inside=0,
        threads=4,
        settings=SETTINGS,
        environments=environments,
    )


def start(group: Group) -> None:
    for machine in group.members:
        machine.start()


def fail_power(group: Group, seed: int) -> int:
    """Let the power of all members fail at once. Returns how many changes of files and names were lost."""
    group.kill_members()
    return sum(lose(machine, seed + number if seed else 0) for number, machine in enumerate(group.members))


def lose(machine: Machine, seed: int) -> int:
    log = machine.directory.with_name(f"{machine.name}.undo")
    said = subprocess.run(
        [str(SHIM / "lose-power"), str(machine.directory), str(log), str(seed)],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    writes, _, _, _, _, names, *_ = said.split()  # 3 writes lost, 1 kept, 2 names lost
    return int(writes) + int(names)


def end(group: Group) -> Judgement:
    for machine in group.outside:
        machine.ask("stop")
    with group.connect() as client:
        kept = kept_below_log(client)
    await_watches(group.directory / "records", kept)
    return judge(group.directory / "records", kept)
