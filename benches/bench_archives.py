"""Measure the peak memory of verifying and restoring an archive, beside the memory of its member. Needs Linux.

python benches/bench_archives.py [--keys 1000000] [--value-bytes 100]
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import coterie

COMMAND = [sys.executable, "-m", "coterie"]
# `ru_maxrss` would include the memory of the process that has started the command.
MEASURED = "import sys; from coterie.__main__ import main; assert not main(sys.argv[1:]); print(open('/proc/self/status').read())"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        member = create_archive(directory, args.keys, args.value_bytes)
        print(f"member: {member:.0f} MiB")
        measure(member, "archive", "verify", directory / "archive")
        measure(member, "restore", directory / "archive", "--name", "new", "--data-dir", directory / "new")


def create_archive(directory: Path, keys: int, value_bytes: int) -> float:
    """Archive a full copy, and changes of a tenth of its keys. Return the member's memory before the changes."""

    def write(count: int) -> None:
        for start in range(0, count, 100):
            numbers = range(start, min(count, start + 100))
            member.kv.put_many({f"key/{number:09}": os.urandom(value_bytes) for number in numbers})

    with coterie.Member("a", listen="127.0.0.1:0", data_dir=directory / "a", timeout=60) as member:
        write(keys)
        memory = mebibytes(Path("/proc/self/status").read_text(), "VmRSS")
        with (
            member.watch("coterie/archive/place") as started,
            subprocess.Popen([*COMMAND, "archive", member.url, directory / "archive"]) as archiver,
        ):
            try:
                assert started.next_batch(600)
                write(keys // 10)
            finally:
                archiver.terminate()
    return memory


def measure(member: float, *words: str | Path) -> None:
    began = time.monotonic()
    peak = mebibytes(subprocess.check_output([sys.executable, "-c", MEASURED, *words], text=True), "VmHWM")
    print(
        f"{words[0]}: {peak:.0f} MiB, {peak / member:.2f} times the member, {time.monotonic() - began:.1f} s"
    )


def mebibytes(status: str, field: str) -> float:
    return int(re.findall(rf"{field}:\s*(\d+)", status)[0]) / 1024


if __name__ == "__main__":
    main()
