"""The options of the pytest plugin, for `coterie.testing`. It imports no other module, to load quickly."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

#: The attribute by which a simulated test is known.
MARK = "_is_simulated_test"


@dataclass
class Replay:
    """The simulation that `coterie.testing.replay` runs, whether a test has run in it, and its first failure."""

    seed: int
    faults: tuple[Any, ...] | None
    seconds: float
    ran: bool = False
    failure: BaseException | None = None


@dataclass
class Options:
    """The settings of one pytest session. The defaults apply to tests that are called without pytest."""

    seed: int | None = None
    seeds: int | None = None
    shrink: float | None = None
    artefacts: Path | None = None
    # Pytest's root directory, from which a saved failure is replayed.
    root: Path | None = None
    # Pytest's id of the running test, with the whole path of its file; empty outside of pytest.
    test: str = ""
    replay: Replay | None = None
    # The directories in which failures were saved. Pytest's summary lists them.
    saved: list[Path] = field(default_factory=list)
    # What each passed test has tried.
    summaries: list[str] = field(default_factory=list)
    # The running test and its fixtures, as `_stores` knows them.
    authors: list[object] = field(default_factory=list)
    # Forgets what pytest has captured of the running test, so that its report has only the output of the last run.
    # Returns a function that brings the log back, for a failure that does not occur again.
    discard_output: Callable[[], Callable[[], object]] = lambda: lambda: None


current = Options()


def shown(path: str | Path) -> str:
    """Make a path or a pytest test id relative to the current directory, if it lies inside that directory."""
    file, separator, test = str(path).partition("::")
    # Pytest writes forward slashes on all systems.
    return file.removeprefix(f"{Path.cwd()}{os.sep}").replace(os.sep, "/") + separator + test
