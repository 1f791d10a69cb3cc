"""Imports the program's modules in one more process, to tell a changed setting from a value such as a start time."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import pickle
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Container, Mapping
from importlib import import_module
from multiprocessing import spawn
from pathlib import Path
from typing import NamedTuple

from coterie._base.borrowed import stdlib
from coterie._base.system.libraries import THREAD_LIMITS
from coterie._serialization import script
from coterie._serialization.settings.digests import SLICE, SLICES, Digests, Variable, digest_module
from coterie._serialization.settings.libraries import is_django_ready, set_up_django
from coterie._serialization.settings.values import Scope


class Import(NamedTuple):
    """What is needed to repeat an import."""

    #: The program's modules. They include ``__main__`` if the script is imported.
    modules: list[str]
    environment: dict[str, str]
    scope: Scope


def find_repeated(first: Import, digests: Mapping[Variable, Container[bytes | None]]) -> set[Variable]:
    """Return the variables to which another import gives one of these digests, or that it cannot judge."""
    repeated = _compare_with_import(first, digests, set(digests))
    if repeated:
        # Two imports within one second agree on a start time that has no fraction.
        time.sleep(1 - time.time() % 1)
        # They also agree on a worker's thread limits, which the pool has set and the program does not have.
        unlimited = {name: each for name, each in first.environment.items() if name not in THREAD_LIMITS}
        repeated = _compare_with_import(first._replace(environment=unlimited), digests, repeated)
    return repeated | _select_mixed(digests.keys() - repeated)


def _select_mixed(varying: set[Variable]) -> set[Variable]:
    """Return the slices of the containers that vary only in part. A changed setting may be in the same slice."""
    owners = {(module, key): (module, key.rpartition(SLICE)[0]) for module, key in varying if SLICE in key}
    counts = Counter(owners.values())
    return {variable for variable, owner in owners.items() if counts[owner] < SLICES}


def _compare_with_import(
    first: Import, digests: Mapping[Variable, Container[bytes | None]], variables: set[Variable]
) -> set[Variable]:
    again = _import_elsewhere(first, {module for module, _ in variables}) if variables else {}
    return {
        (module, key)
        for module, key in variables
        if module not in again or again[module].get(key) in digests[module, key]
    }


def _import_elsewhere(first: Import, wanted: set[str]) -> dict[str, Digests]:
    if getattr(sys, "frozen", False):  # its executable would run the program
        return {}
    import tempfile  # it loads slowly, and workers do not need it

    with tempfile.TemporaryDirectory() as directory:
        request, reply = Path(directory, "request"), Path(directory, "reply")
        preparation = stdlib.preparation_without_script("second import")
        del preparation["authkey"]  # it does not belong in a file
        arguments = first, wanted, script.locate_script(), is_django_ready(), reply
        request.write_bytes(pickle.dumps((preparation, arguments)))
        code = f"from {__name__} import main; main({str(request)!r})"
        subprocess.run(  # noqa: S603 - this interpreter
            [spawn.get_executable(), *stdlib.interpreter_flags(), "-c", code],
            env=first.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            check=False,
        )
        return pickle.loads(reply.read_bytes()) if reply.exists() else {}


def main(request: str) -> None:
    """Answer a request in a new interpreter."""
    preparation, arguments = pickle.loads(Path(request).read_bytes())
    stdlib.prepare(preparation)
    # A module may ask multiprocessing whether it runs in the main process, and then do the program's work.
    process = multiprocessing.Process(target=_reply, args=arguments)
    stdlib.run_forked(process, sys.stdin.fileno(), runs_atexit=False)


def _reply(first: Import, wanted: set[str], location: script.Location, has_django: bool, reply: Path) -> None:
    try:
        if "__main__" in first.modules:
            location.load()
        if has_django:
            with contextlib.suppress(Exception):  # only the modules that need Django are to fail
                set_up_django()
        for module in first.modules:
            with contextlib.suppress(Exception):  # in a cycle, a later module imports it
                import_module(module)
        digests = {module: digest_module(module, None, first.scope) for module in wanted & sys.modules.keys()}
        reply.write_bytes(pickle.dumps(digests))
        stdlib.run_exit_functions()
    finally:
        os._exit(0)  # without waiting for the threads that an import has started
