"""Run a command that calls cargo, and say at intervals how far the build has come.

    python scripts/progress.py COMMAND...

Cargo draws its progress bar only in a terminal, and says nothing while one large crate compiles.
"""

import os
import re
import subprocess
import sys
import threading
import time

INTERVAL = 15
# With these settings, cargo writes its bar into a pipe, too.
SETTINGS = {
    "CARGO_TERM_PROGRESS_WHEN": "always",
    "CARGO_TERM_PROGRESS_WIDTH": "200",
    "CARGO_TERM_COLOR": "never",
}
BAR = re.compile(r"\s*Building \[.*\] (\d+)/(\d+)(?:: (.*\S))?")
CHATTER = re.compile(r"\s*($|(Compiling|Downloaded|Downloading|Updating|Fetch|Finished)\b)")


class Progress:
    """The last state that cargo has reported."""

    def __init__(self) -> None:
        self.state = "downloading crates"
        self.started = time.monotonic()

    def read(self, line: str) -> None:
        """Take the state from a progress bar, and pass warnings and errors on."""
        line = line.replace("\x1b[K", "")
        if bar := BAR.match(line):
            done, total, crates = bar.groups()
            self.state = f"{done} of {total} steps are done; compiling {crates or 'the next crate'}"
        elif not CHATTER.match(line):
            print(line, file=sys.stderr)

    def report_forever(self) -> None:
        while True:
            time.sleep(INTERVAL)
            minutes, seconds = divmod(round(time.monotonic() - self.started), 60)
            print(f"{minutes:3}:{seconds:02}  {self.state}", flush=True)


def main() -> int:
    progress = Progress()
    threading.Thread(target=progress.report_forever, daemon=True).start()
    with subprocess.Popen(sys.argv[1:], env=os.environ | SETTINGS, stderr=subprocess.PIPE) as build:
        # Text mode would hold a bar back until the next byte shows whether a line feed follows its carriage return.
        pending = b""
        while build.stderr and (data := os.read(build.stderr.fileno(), 1 << 16)):
            *lines, pending = re.split(rb"[\r\n]", pending + data)
            for line in lines:
                progress.read(line.decode(errors="replace"))
        progress.read(pending.decode(errors="replace"))
    return build.returncode


if __name__ == "__main__":
    sys.exit(main())
