"""Compares members with etcd and PySyncObj: the same work for three processes on loopback, on the same disk.

    python benches/bench_members.py [--seconds 2] [--rounds 3] [--only put,lock] [--without tuned,inside]
        [--directory DIRECTORY] [--etcd PATH]

The contestants take turns, so that other load on the machine affects all of them, and the figures are medians
of the rounds. All clusters run all the time, but those that are not being measured are nearly idle. DIRECTORY
should not be in memory, because members and etcd sync each write (PySyncObj never does).

etcd's client is `etcdload`, in Rust. Coterie's client is in Python, in a separate process ("outside") or in
the leader's process ("inside"). PySyncObj's client is in its leader's process. The etcd comes from PATH or
from Debian.
"""

from __future__ import annotations

import argparse
import signal
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median

from figures import record
from members import bare
from members.etcd import Etcd, build_load, find_server
from members.ours import Ours
from members.syncobj import SyncObjs

from coterie._base.ports import free_ports

Told = dict[str, float]
Contest = dict[str, Callable[[], Told]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=2.0, help="for each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kills", type=int, default=5, help="how often each leader is killed")
    parser.add_argument("--only", default="", help="parts of the names of contests, with commas")
    parser.add_argument("--without", default="", help="parts of the names of contestants, with commas")
    parser.add_argument("--directory", type=Path, help="where all data go; a temporary one if not given")
    parser.add_argument("--etcd", help="the path of an etcd")
    chosen = parser.parse_args()
    if chosen.directory:
        chosen.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=chosen.directory) as name:
        directory = Path(name)
        load = build_load()
        server = chosen.etcd or find_server(directory / "debian")
        alive = {
            "etcd": Etcd(server, load, directory / "etcd"),
            "outside": Ours(directory / "outside"),
            "inside": Ours(directory / "inside", inside=True),
            "lease": Ours(directory / "lease", inside=True, read_lease=0.1),
            "PySyncObj": SyncObjs("default", free_ports(3), directory / "syncobj"),
            "PySyncObj tuned": SyncObjs("tuned", free_ports(3), directory / "tuned"),
        }
        try:
            compete(alive, chosen, directory)
        finally:
            for each in alive.values():
                each.close()


def compete(alive: dict[str, object], chosen: argparse.Namespace, directory: Path) -> None:
    seconds = chosen.seconds
    etcd, outside, inside, lease = (alive[name] for name in ("etcd", "outside", "inside", "lease"))
    plain = alive["PySyncObj"]
    tuned = alive["PySyncObj tuned"]
    assert isinstance(etcd, Etcd) and isinstance(outside, Ours) and isinstance(inside, Ours)  # noqa: PT018
    assert isinstance(lease, Ours) and isinstance(plain, SyncObjs) and isinstance(tuned, SyncObjs)  # noqa: PT018
    contests: dict[str, Contest] = {
        "put, one after the other": {
            "etcd": lambda: etcd.run("put", 1, seconds),
            "PySyncObj": lambda: plain.put(seconds),
            "PySyncObj tuned": lambda: tuned.put(seconds),
            "outside": lambda: outside.put(seconds),
            "inside": lambda: inside.put(seconds),
        },
        "put, 16 in flight": {
            "etcd": lambda: etcd.run("put", 16, seconds),
            "PySyncObj tuned": lambda: tuned.keep(16, seconds),
            "outside": lambda: outside.keep(16, seconds),
            "bare loop": lambda: bare.keep(directory, 16, seconds),
        },
        "put, 256 in flight": {
            "etcd": lambda: etcd.run("put", 256, seconds),
            "PySyncObj tuned": lambda: tuned.keep(256, seconds),
            "outside": lambda: outside.keep(256, seconds),
            "bare loop": lambda: bare.keep(directory, 256, seconds),
        },
        "put_many, 4,096 keys in a call": {
            "PySyncObj": lambda: plain.keep(4096, seconds),
            "outside": lambda: outside.put_many(4096, seconds),
            "inside": lambda: inside.put_many(4096, seconds),
            "bare loop": lambda: bare.put_many(directory, 4096, seconds),
        },
        "get, one after the other": {
            "etcd": lambda: etcd.run("get", 1, seconds),
            "outside": lambda: outside.get(seconds),
            "inside": lambda: inside.get(seconds),
            "at a follower": lambda: inside.get_at_follower(seconds),
        },
        "get in the leader's process, with a read lease": {
            "etcd": lambda: etcd.run("get", 1, seconds),
            "under a lease": lambda: lease.get(seconds),
        },
        "get, 256 in flight": {
            "etcd": lambda: etcd.run("get", 256, seconds),
            "outside": lambda: outside.keep(256, seconds, reads=True),
        },
        "lock and unlock": {
            "etcd": lambda: etcd.run("lock", 1, seconds),
            "outside": lambda: outside.lock(seconds),
            "inside": lambda: inside.lock(seconds),
        },
        "one lock, 8 clients": {
            "etcd": lambda: etcd.run("handover", 8, seconds),
            "outside": lambda: outside.handover(8, seconds),
            "bare loop": lambda: outside.put(seconds),  # one commit for each hand-over
        },
    }
    wanted = [part for part in chosen.only.split(",") if part]
    skipped = [part for part in chosen.without.split(",") if part]
    for title, contest in contests.items():
        if wanted and not any(part in title for part in wanted):
            continue
        before = outside.syncs()
        runs = {name: run for name, run in contest.items() if not any(part in name for part in skipped)}
        rounds = [{name: run() for name, run in runs.items()} for _ in range(chosen.rounds)]
        report(title, rounds, outside.syncs() - before, chosen.seconds)
    gaps: dict[str, dict[str, Callable[[], float]]] = {
        "pause of writes after the leader is killed": {
            "etcd": etcd.fail_over,
            "PySyncObj tuned": tuned.fail_over,
            "outside": outside.fail_over,
        },
        "pause of writes after the leader hangs": {
            "etcd": lambda: etcd.fail_over(signal.SIGSTOP),
            "outside": lambda: outside.fail_over(signal.SIGSTOP),
        },
        "pause of writes during a transfer of leadership": {"inside": inside.transfer},
    }
    for title, each in gaps.items():
        if wanted and not any(part in title for part in wanted):
            continue
        print(f"\n{title}, in ms")
        pauses = {}
        for name, run in each.items():
            if any(part in name for part in skipped):
                continue
            found = [run() for _ in range(chosen.kills)]
            print(f"  {name:18} median {median(found):8.1f}   most {max(found):8.1f}")
            pauses[name] = [pause / 1e3 for pause in found]
        record_all(title, "s", pauses)


def record_all(title: str, unit: str, found: dict[str, list[float]]) -> None:
    """Record our figure beside that of each peer."""
    ours = found.get("outside") or found.get("under a lease")
    for peer in ("etcd", "PySyncObj", "PySyncObj tuned"):
        if ours and peer in found:
            record(title, peer, unit, theirs=found[peer], ours=ours)


def report(title: str, rounds: list[dict[str, Told]], syncs: int, seconds: float) -> None:
    """Print a line for each contestant, with its ratio to the first contestant."""
    print(f"\n{title}")
    first = next(iter(rounds[0]))
    for name in rounds[0]:
        rate, half, most = (
            median(told[name][key] for told in rounds) for key in ("rate", "p50_ms", "p99_ms")
        )
        ratio = median(told[name]["rate"] / told[first]["rate"] for told in rounds)
        print(
            f"  {name:18} {rate:12,.0f}/s   p50 {half:9.4f} ms   p99 {most:9.4f} ms   {ratio:8.2f} x {first}"
        )
    record_all(title, "/s", {name: [told[name]["rate"] for told in rounds] for name in rounds[0]})
    if title.startswith("put") and "outside" in rounds[0]:
        done = sum(told["outside"]["rate"] for told in rounds) * seconds
        print(f"  outside: {syncs:,} syncs of the leader's write-ahead log for {done:,.0f} puts")


if __name__ == "__main__":
    main()
