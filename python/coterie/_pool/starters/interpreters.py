"""Starts workers in new interpreters: by multiprocessing's spawn or forkserver, or from a fresh template."""

from __future__ import annotations

import contextlib
import functools
import linecache
import os
import pickle
import signal
import socket
import sys
from collections.abc import Callable
from multiprocessing import popen_spawn_posix, process as processes, reduction, spawn, util
from multiprocessing.context import set_spawning_popen
from types import FunctionType
from typing import Any

from coterie._pool import notebooks
from coterie._pool.functions import dump_by_value, loads
from coterie._pool.reach import Main, has_its_name
from coterie._pool.starters import Starter
from coterie._pool.starters.templates import Template
from coterie._pool.template import Plan
from coterie._pool.worker import WorkerSetup, work


class ByContext(Starter):
    """Workers are processes that multiprocessing starts."""

    def __init__(self, context: Any, setup: WorkerSetup, kind: str) -> None:
        super().__init__()
        self.main = Main() if notebooks.is_marimo() else ImportedMain()
        self._context, self.setup, self._kind = context, setup, kind
        # Save this thread's signal mask for the workers to inherit. Blocking an empty set changes nothing.
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        self._pipe = list(os.pipe())
        self.sentinel = self._pipe[0]

    def start(self, worker: int) -> int:
        with self._lock, contextlib.ExitStack() as undo:
            # A child inherits the signal mask of the thread that starts it, and this may be the pool's own thread,
            # which blocks all signals. So use the saved mask. Block SIGINT too, because Ctrl-C in the terminal must not
            # kill a worker that is just starting.
            mask = signal.pthread_sigmask(signal.SIG_SETMASK, {*self._mask, signal.SIGINT})
            undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            # Hide `__main__.__file__` if that file does not exist, because a child would fail to import it.
            # This happens when the program is read from standard input.
            main = vars(sys.modules["__main__"])
            if main.get("__file__") is not None and not _has_main_file():
                undo.callback(main.update, __file__=main.pop("__file__"))
            # multiprocessing forbids a daemonic process to have children, because they would outlive a killed parent.
            # Workers exit with their parent, so it is safe to lift that ban.
            config = processes.current_process()._config  # type: ignore[attr-defined]  # noqa: SLF001 - `daemon` is read-only once a process runs
            undo.callback(config.update, daemon=config.get("daemon"))
            config["daemon"] = False
            process = self._context.Process(target=_Work(self, worker))
            process.name = process.name.replace("Process", self._kind)
            try:
                process.start()
            except (ConnectionError, EOFError) as error:
                # Recent Python versions import the script in the fork server, so a missing `__main__` guard
                # already causes an error here.
                error.add_note(
                    "a worker ended before it could work: is the pool opened under `if __name__ == '__main__':`?"
                )
                raise
            self._workers[worker] = process
            return int(process.pid)

    def reap(self, worker: int) -> int | None:
        with self._lock:
            process: processes.BaseProcess = self._workers[worker]
            process.join()
            return process.exitcode

    def stop(self) -> None:
        with self._lock:
            super().stop()
            self.leave()

    def leave(self) -> None:
        while self._pipe:
            os.close(self._pipe.pop())


class _Work:
    """A worker's target. It is pickled while the worker starts, which is the only time descriptors can be passed."""

    def __init__(self, starter: ByContext, worker: int) -> None:
        self._starter, self._worker = starter, worker

    def __reduce__(self) -> tuple[object, ...]:
        starter, worker = self._starter, self._worker
        passed = [reduction.DupFd(each) for each in (starter.sentinel, *starter.setup.files[worker])]
        # Pickle the initializer and its arguments by value if a new interpreter could not import them.
        return _received, (passed, worker, dump_by_value(starter.setup, starter.main))


def _received(passed: list[Any], worker: int, pickled_setup: bytes) -> Callable[[], None]:
    sentinel, *files = (each.detach() for each in passed)
    setup: WorkerSetup = loads(pickled_setup)
    setup.files[worker] = tuple(files)  # the descriptors may have other numbers in this process
    return functools.partial(work, setup, worker, sentinel, False)


class ImportedMain(Main):
    """For workers that import the script again, without the part under its ``if __name__ == "__main__":``."""

    def knows(self, thing: FunctionType | type) -> bool:
        main = vars(sys.modules["__main__"])
        # multiprocessing never imports the `__main__.py` of a directory or package in a child, because the whole file
        # would run.
        name = getattr(main.get("__spec__"), "name", "")
        if name.rpartition(".")[2] == "__main__" or not _has_main_file() or not has_its_name(thing):
            return False
        code = getattr(thing, "__code__", None)
        if code is None or "." in thing.__qualname__:
            return True
        # An indented definition may be under the `__main__` guard, which workers do not run.
        return not linecache.getline(code.co_filename, code.co_firstlineno, main)[:1].isspace()


def _has_main_file() -> bool:
    """Return whether ``__main__`` is a module or an existing script, which a child can find."""
    main = vars(sys.modules["__main__"])
    return main.get("__spec__") is not None or os.path.exists(main.get("__file__") or "")  # noqa: PTH110 - pathlib loads slowly


class FreshTemplate(Template):
    """Workers are forked from a new interpreter, which has only the objects that this process sends to it."""

    # multiprocessing's reducers call this class to get a picklable form of a file descriptor.
    DupFd = popen_spawn_posix._DupFd  # noqa: SLF001 - as in multiprocessing's own starter

    def __init__(self, plan: Plan) -> None:
        plan.setup.relay.replaces_fork = True
        self._lent: list[int] = []
        super().__init__(plan)

    def _create_process(self, theirs: socket.socket) -> None:
        preparation = spawn.get_preparation_data("template")
        # The template must not run the user's script again: definitions of ``__main__`` are sent by value.
        for key in ("init_main_from_name", "init_main_from_path"):
            preparation.pop(key, None)
        preparation["start_method"] = "fork"
        # multiprocessing pickles its locks, queues and descriptors only while it believes that a child is being
        # spawned.
        set_spawning_popen(self)  # type: ignore[arg-type]
        try:
            sent = pickle.dumps(preparation) + dump_by_value(self._plan, self.main)
        finally:
            set_spawning_popen(None)
        data, pipe = os.pipe()
        command = os.fsencode(spawn.get_executable())
        flags: list[str] = util._args_from_interpreter_flags()  # type: ignore[attr-defined]  # noqa: SLF001 - as in multiprocessing's `spawn`
        code = f"from coterie._pool.template import main; main({theirs.fileno()}, {data})"
        arguments = [command, *map(os.fsencode, flags), b"-c", code.encode()]
        # Sockets and files in the plan are inherited under the same descriptor numbers.
        kept = {data, self._plan.sentinel, theirs.fileno(), *self._lent}.union(*self._plan.setup.files)
        # Block SIGINT. The new interpreter inherits the signal mask, so Ctrl-C in the terminal cannot kill it before it
        # has started to ignore SIGINT.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            self._pid = util.spawnv_passfds(command, arguments, sorted(kept))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(data)
        # Write the plan only after the process has started, because the plan may be larger than the pipe's buffer.
        with open(pipe, "wb") as out:  # noqa: PTH123 - a descriptor
            out.write(sent)

    def duplicate_for_child(self, descriptor: int) -> int:
        """Have the child inherit a descriptor under the same number; multiprocessing's reducers call this."""
        self._lent.append(descriptor)
        return descriptor
