"""Starts workers in new interpreters: by multiprocessing's spawn or forkserver, or from a fresh template."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import socket
import sys
from collections.abc import Mapping
from multiprocessing import (
    connection,
    process as processes,
)
from typing import Any

from coterie._base import kernels
from coterie._base.borrowed import stdlib
from coterie._base.system.workers import (
    Lifeline,
    block_signals,
    exit_status,
    prepare_start,
    set_signal_mask,
    share,
)
from coterie._pool.functions import dump_by_value
from coterie._pool.mapped_files import array_reducers, reduce_array
from coterie._pool.relay import Relay
from coterie._pool.starters import FRESH, Starter, unguarded
from coterie._pool.starters.spawned import Candidate, receive
from coterie._pool.starters.templates import Template
from coterie._pool.template import TemplateInput
from coterie._pool.worker import WorkerSetup
from coterie._serialization import imported
from coterie._serialization.imported import Definitions, ImportedNamespace, Origin
from coterie._serialization.namespaces import WorkerNamespace

# Seconds between two checks whether the workers have died while they imported the script.
_INTERVAL = 0.05


class Interpreter:
    """The environment variables of a new interpreter, and the modules that a template imports before it forks."""

    def __init__(self, environment: Mapping[str, str] | None = None, modules: tuple[str, ...] = ()) -> None:
        self.environment = dict(environment or {})
        self.modules = modules


class ByContext(Starter):
    """Workers are processes that multiprocessing starts.

    Where no fresh template can be forked, `interpreter` describes workers that do not import the script.
    """

    def __init__(
        self,
        context: Any,
        setup: WorkerSetup,
        kind: str,
        relay: Relay,
        interpreter: Interpreter | None = None,
    ) -> None:
        super().__init__()
        self._relay = relay
        self._interpreter = interpreter
        setup.relay.replaces_fork = interpreter is not None
        self._imports_script = (
            interpreter is None and not kernels.is_marimo() and imported.is_script_importable()
        )
        if self._imports_script:
            relay.is_used = True
            self.main = ImportedNamespace(self._workers_have)
        # The first process in each worker's place. One of them reports what it has imported, unless all of them die.
        self._first: dict[int, processes.BaseProcess] = {}
        self.way = context.get_start_method() if interpreter is None else FRESH
        self.setup = setup
        self._context = context
        self._kind = kind
        # Save this thread's signal mask for the workers to inherit. Blocking an empty set changes nothing.
        self._mask = block_signals([])
        self._lifeline = Lifeline()
        self.sentinel = self._lifeline.sentinel

    def start(self, worker: int) -> int:
        unguarded.refuse_during_import()
        with self._lock, contextlib.ExitStack() as undo:
            # A child inherits the signal mask of the thread that starts it, and this may be the pool's own thread,
            # which blocks all signals. So use the saved mask. Block SIGINT too, because Ctrl-C in the terminal must not
            # kill a worker that is just starting.
            mask = set_signal_mask({*self._mask, signal.SIGINT})
            undo.callback(set_signal_mask, mask)
            # Hide `__main__.__file__` if that file does not exist, because a child would fail to import it.
            # This happens when the program is read from standard input.
            main = vars(sys.modules["__main__"])
            if main.get("__file__") is not None and not imported.has_main_file():
                undo.callback(main.update, __file__=main.pop("__file__"))
            # multiprocessing forbids a daemonic process to have children, because they would outlive a killed parent.
            # Workers exit with their parent, so it is safe to lift that ban.
            undo.enter_context(stdlib.allowing_children())
            process = self._context.Process(target=_Work(self, worker))
            process.name = process.name.replace("Process", self._kind)
            environment = {} if self._interpreter is None else self._interpreter.environment
            prepare_start(process, environment=environment, imports_script=self._imports_script)
            _start_process(process)
            self._workers[worker] = process
            self._first.setdefault(worker, process)
            return int(process.pid)

    def is_asking(self) -> bool:
        """Return whether a new worker must report the definitions that it has imported."""
        return self._imports_script and self._relay.definitions is None

    def _workers_have(self, name: str, origin: Origin) -> bool:
        """Return whether the workers have a definition. If necessary, wait until one has imported the script."""
        if self._relay.definitions is None and imported.is_unconditional(name, origin):
            return True
        while (definitions := self._relay.definitions) is None:
            # Ask about one process at a time, because one wait takes at most 63 on Windows.
            have_died = all(connection.wait([each.sentinel], 0) for each in list(self._first.values()))
            if not self._relay.has_definitions.wait(_INTERVAL) and have_died:
                return True  # the call fails with the reason why workers cannot start
        return definitions.get(name) == origin

    def initializer_pickles(self) -> list[Candidate]:
        """Return pickles of the initializer and its arguments. A worker uses the first whose definitions it has.

        No worker can be asked yet, so the first pickle assumes that it has all of them, and the second that it has few.
        """
        if (call := self.setup.initializer_call()) is None:
            return []
        if not self.is_asking():
            return [({}, _dump_initializer(call, self.main))]
        needed: Definitions = {}

        def assume(name: str, origin: Origin) -> bool:
            if not imported.is_unconditional(name, origin):
                needed[name] = origin
            return True

        pickles = [(needed, _dump_initializer(call, ImportedNamespace(assume)))]
        if needed:
            # A function that uses a lock cannot be sent by value, but the worker may well have it.
            with contextlib.suppress(Exception):
                pickles.append(({}, _dump_initializer(call, ImportedNamespace(imported.is_unconditional))))
        return pickles

    def reap(self, worker: int) -> int | None:
        with self._lock:
            process: processes.BaseProcess = self._workers[worker]
            process.join()
            if process.exitcode == unguarded.EXIT_CODE and self.start_failure is None:
                self.start_failure = unguarded.REASON
                unguarded.log_failure()
            return exit_status(process.exitcode)

    def stop(self) -> None:
        with self._lock:
            super().stop()
            self.leave()

    def leave(self) -> None:
        self._lifeline.close()


def _start_process(process: processes.BaseProcess) -> None:
    try:
        with unguarded.marking_as_worker(process):
            process.start()
    except (ConnectionError, EOFError) as error:
        if isinstance(error, BrokenPipeError):
            # The worker has not read its large arguments, and multiprocessing does not tell its exit code.
            advice = 'is the script\'s work under `if __name__ == "__main__":`?'
        else:
            # Recent Python versions import the script in the fork server.
            advice = "see the fork server's error above"
        error.add_note(f"a worker ended before it could work: {advice}")
        error.__traceback__ = None  # multiprocessing's frames do not show the cause
        raise


class _Work:
    """A worker's target. It is pickled while the worker starts, which is the only time descriptors can be passed."""

    def __init__(self, starter: ByContext, worker: int) -> None:
        self._starter = starter
        self._worker = worker

    def __reduce__(self) -> tuple[object, ...]:
        starter = self._starter
        passed = [share(each) for each in (starter.sentinel, *starter.setup.files[self._worker])]
        setup = starter.setup.without_initializer()
        return receive, (passed, self._worker, setup, starter.is_asking(), starter.initializer_pickles())


class FreshTemplate(Template):
    """Workers are forked from a new interpreter, which has only the objects that this process sends to it."""

    way = FRESH

    def __init__(self, plan: TemplateInput, interpreter: Interpreter) -> None:
        unguarded.refuse_during_import()
        plan.setup.relay.replaces_fork = True
        self._interpreter = interpreter
        super().__init__(plan)

    def _create_process(self, theirs: socket.socket) -> None:
        sent, lent = self._pickles()
        data, pipe = os.pipe()
        code = f"from coterie._pool.template import main; main({theirs.fileno()}, {data})"
        # Sockets and files in the plan are inherited under the same descriptor numbers.
        kept = {data, self._plan.sentinel, theirs.fileno(), *lent}.union(*self._plan.setup.files)
        # Block SIGINT. The new interpreter inherits the signal mask, so Ctrl-C in the terminal cannot kill it before it
        # has started to ignore SIGINT.
        mask = block_signals({signal.SIGINT})
        try:
            self._pid = stdlib.start_interpreter(code, kept)
        finally:
            set_signal_mask(mask)
        os.close(data)
        # Write the plan only after the process has started, because the plan may be larger than the pipe's buffer.
        with open(pipe, "wb") as out:  # noqa: PTH123 - a descriptor
            out.write(sent)

    def _pickles(self) -> tuple[bytes, list[int]]:
        """Return what `template.main` reads, and the descriptors that it refers to."""
        import copy  # spawned workers load this module too, and do not need it

        # The template must not run the user's script again: definitions of ``__main__`` are sent by value.
        preparation = stdlib.preparation_without_script("template")
        preparation["start_method"] = "fork"
        # Share the resource tracker. The template's own would remove the shared memory that tasks have opened.
        tracker = stdlib.tracker_descriptor()
        plan = copy.copy(self._plan)
        with stdlib.lending_descriptors() as lent:
            plan.setup = self._plan.setup.without_initializer()
            if (call := self._plan.setup.initializer_call()) is not None:
                plan.setup.pickled_call = _dump_initializer(call, self.main)
            surroundings = (preparation, tracker, self._interpreter.environment, self._interpreter.modules)
            return pickle.dumps(surroundings) + pickle.dumps(plan), [tracker, *lent]


def _dump_initializer(call: object, main: WorkerNamespace) -> bytes:
    """Pickle an initializer and its arguments. Memory maps travel as their files, as they do with tasks."""
    return dump_by_value(call, main, reducers=array_reducers(reduce_array))
