"""Compares the installed build with an earlier commit: members, pools, arrays, rings, simulations and Raft.

    python benches/bench_release.py [--commit HEAD~1] [--only members,pool] [--starts 5] [--rounds 12]

The default commit is that of the newest release.

The first run builds that commit in `target/releases`, which takes some minutes. A machine's speed can change
from second to second, so both builds take short turns, and the ratio is the median of the turns' ratios. A
process's memory layout also affects its speed, so each workload is started several times; the range shows the
lowest and the highest ratio of these starts.

Target: no workload takes more than 1.05 times as long as before.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median

from release_workloads import WORKLOADS

ROOT = Path(__file__).resolve().parent.parent
RAFT_CORE = ["propose 16 1 value", "propose 256 256 value", "propose 256 256 wire", "elections"]
Turn = Callable[[], float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--commit", default=newest_release())
    parser.add_argument("--only", default="", help="parts of the names of workloads, with commas")
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=12, help="turns of each build after a start")
    chosen = parser.parse_args()
    earlier = build(chosen.commit)
    sides = dict.fromkeys(WORKLOADS, in_python) | {f"Raft core: {work}": in_rust for work in RAFT_CORE}

    print(f"{'time of a turn':44} {chosen.commit:>10} {'this build':>10} {'ratio':>6}  range")
    for name, side in sides.items():
        if not any(part in name for part in chosen.only.split(",")):
            continue
        starts = []
        for _ in range(chosen.starts):
            with side(earlier, name) as before, side(ROOT, name) as after:
                starts.append(take_turns(before, after, chosen.rounds))
        pairs = [pair for start in starts for pair in start]
        ratios = [ratio(start) for start in starts]
        times = " ".join(f"{median(column) * 1e3:7.1f} ms" for column in zip(*pairs, strict=True))
        print(f"{name:44} {times} {ratio(pairs):6.2f}  {min(ratios):.2f} to {max(ratios):.2f}", flush=True)


def newest_release() -> str:
    """Return the commit of the newest release."""
    commits = tomllib.loads((ROOT / "tests/releases/releases.toml").read_text(encoding="utf-8"))["commits"]
    return list(commits.values())[-1]


def ratio(pairs: list[tuple[float, float]]) -> float:
    return median(after / before for before, after in pairs)


def take_turns(before: Turn, after: Turn, rounds: int) -> list[tuple[float, float]]:
    """The seconds of both builds in each round. Each goes first in half of the rounds."""
    before(), after()  # the first turn fills caches and starts threads
    return [(before(), after()) if number % 2 else (after(), before())[::-1] for number in range(rounds)]


def build(commit: str) -> Path:
    """Return a directory with the sources of `commit`, whose package is installed in `site` there."""
    sources = ROOT / "target" / "releases" / commit
    if not (sources / "site").exists():
        shutil.rmtree(sources, ignore_errors=True)
        sources.mkdir(parents=True)
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", sources], input=archive, check=True)
        maturin = Path(sysconfig.get_path("scripts")) / "maturin"
        flags = ["--quiet", "--release", "--locked", "--target-dir", "target", "--out", "dist"]
        subprocess.run([maturin, "build", *flags, "--interpreter", sys.executable], cwd=sources, check=True)
        shutil.unpack_archive(next(sources.glob("dist/*.whl")), sources / "site", "zip")
    return sources


@contextlib.contextmanager
def in_python(sources: Path, name: str) -> Iterator[Turn]:
    """Run a workload of `release_workloads.py` in a process that imports the build of `sources`."""
    command = [sys.executable, str(ROOT / "benches" / "release_workloads.py"), name]
    environment = os.environ if sources == ROOT else os.environ | {"PYTHONPATH": str(sources / "site")}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment) as process:

        def turn() -> float:
            print(file=process.stdin, flush=True)
            return float(process.stdout.readline())

        yield turn


@contextlib.contextmanager
def in_rust(sources: Path, name: str) -> Iterator[Turn]:
    """Run the `benches/raftcore` of `sources`. A turn's time is that of 100,000 entries or elections."""
    flags = ["--quiet", "--release", "--locked", "--no-default-features", "--target-dir", "target/raftcore"]
    manifest = ["--manifest-path", "benches/raftcore/Cargo.toml"]
    subprocess.run(["cargo", "build", *flags, *manifest], cwd=sources, check=True)
    command = [sources / "target/raftcore/release/raftcore", "coterie", *name.split(": ")[1].split(), "0.05"]
    yield lambda: 100_000 / float(subprocess.check_output(command))


if __name__ == "__main__":
    main()
