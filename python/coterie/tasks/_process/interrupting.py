"""Raises an exception in a job that is past its time limit, so that it can clean up before its process is killed."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading

from coterie._base.system import signals
from coterie.tasks._process.current import Run, current
from coterie.tasks._process.running import Scope, TimeIsUp


class Interrupter:
    """It must be created in the main thread of a job's process. Another thread then calls `interrupt`."""

    def __init__(self) -> None:
        self._main_thread = threading.get_ident()
        # The tries that the next signal is meant for.
        self._targets: list[Run] = []

    def listen(self) -> None:
        """Handle the signal by which the main thread is reached. A Ctrl-C from outside has no target, and is ignored."""
        signal.signal(signal.SIGINT, self._handle)

    def interrupt(self, run: Run, thread: int | None) -> None:
        """Interrupt a try that is running in a thread, or is suspended."""
        if thread is None or thread == self._main_thread:
            self._targets.append(run)
            signals.interrupt_main_thread()
        else:
            import ctypes  # slow to import

            # The thread raises it with its next instruction, so not before a blocking call has returned.
            raise_in, target = ctypes.pythonapi.PyThreadState_SetAsyncExc, ctypes.c_ulong(thread)
            if not run.is_over:
                raise_in(target, ctypes.py_object(TimeIsUp))
            if run.is_over:  # the thread's next job must not get it
                raise_in(target, None)

    def _handle(self, *_: object) -> None:
        is_running = False
        while self._targets:
            run = self._targets.pop()
            # A handler runs in the context of the code that it interrupts.
            is_running |= current.get() is run and not run.is_over
            task = run.waiter.task if isinstance(run.waiter, Scope) else run.waiter
            if task is not None and asyncio.current_task(task.get_loop()) is not task:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    task.get_loop().call_soon_threadsafe(task.cancel)
        if is_running:
            raise TimeIsUp
