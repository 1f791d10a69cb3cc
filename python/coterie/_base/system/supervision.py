"""Runs the command of `coterie lock`: forwards signals, shares the terminal, and ends it when the lock is lost."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Protocol

from coterie._base.system import refuse_on_windows


class Event(Protocol):
    """Says that the lock was lost."""

    def wait(self, timeout: float, /) -> bool:
        """Wait for the loss, and return whether it has happened."""


def check_support() -> None:
    """Raise `ConfigError` if this system cannot supervise a command."""
    refuse_on_windows("coterie lock", "run the command from Python, inside `with client.lock(name):`")


if sys.platform == "win32":

    def supervise(
        words: list[str],
        variables: dict[str, str],
        lost: Event,
        kill_after: float,
        complain: Callable[[str], object],
    ) -> int | None:
        """Fail, as `check_support` has."""
        raise NotImplementedError("Windows has no signal that asks a command to stop")

else:
    import contextlib
    import os
    import signal
    import subprocess
    import time

    # Seconds between checks of whether the command is still running. Losing the lock ends the wait at once.
    _POLL_INTERVAL = 0.02
    # Whether a signal to a group fails with EPERM if all its processes have exited, but have not yet been reaped.
    _REFUSES_ZOMBIES = sys.platform == "darwin"
    # A shell script that reads a process id, and kills that process when stdin closes. If this process gets
    # SIGKILL, its lock is released, so this script must stop the command.
    _GUARD = 'read target && { read _; kill -s KILL -- "$target"; } 2>/dev/null'

    def supervise(
        words: list[str],
        variables: dict[str, str],
        lost: Event,
        kill_after: float,
        complain: Callable[[str], object],
    ) -> int | None:
        """Run the command, and return its exit status as a shell would, or None if `lost` has ended it."""
        # Give the command its own process group, so that signals reach all its children. Do not do so if stdin is
        # a terminal, because only the foreground process group can use the terminal.
        has_group = not os.isatty(0)
        sign = -1 if has_group else 1
        environment = os.environ | variables
        received: list[int] = []
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
            # An ignored signal, as under nohup, must stay ignored in the command.
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda number, _: received.append(number))
        with (
            subprocess.Popen(  # noqa: S603 - a constant
                ["/bin/sh", "-c", _GUARD], stdin=subprocess.PIPE, start_new_session=True
            ) as guard,
            contextlib.ExitStack() as stack,
        ):

            def announce() -> None:
                # This runs in the child before `exec`, so that the guard knows the process id before the command starts.
                os.write(guard.stdin.fileno(), b"%d\n" % (sign * os.getpid()))  # type: ignore[union-attr]

            try:
                child = subprocess.Popen(  # noqa: S603 - the user's own command
                    words,
                    env=environment,
                    # Keep inherited descriptors open for commands like `cat <(…)`. Those we opened are close-on-exec.
                    close_fds=False,
                    process_group=0 if has_group else None,
                    preexec_fn=announce,  # noqa: PLW1509 - it takes no lock
                )
            except OSError as error:
                guard.kill()
                complain(f"cannot run {words[0]!r}: {error.strerror}")
                return 127 if isinstance(error, FileNotFoundError) else 126
            target = sign * child.pid
            stack.callback(_pass_terminal, child.pid, os.getpgrp())
            while (stop := _poll(child)) is not None:
                must_continue = has_group and _await_terminal(child, stop)
                while received:
                    # If the command shares this process's group, the terminal has already sent it Ctrl-C and similar
                    # signals.
                    if (pending := received.pop(0)) == signal.SIGTERM or has_group:
                        _signal(target, pending)
                if lost.wait(_POLL_INTERVAL):
                    _end(child, target, kill_after)
                    guard.kill()
                    return None
                # Resume the command only after checking the lock, because the lock may have expired while this process was
                # suspended.
                if must_continue:
                    _signal(target, signal.SIGCONT)
            guard.kill()
        return child.returncode if child.returncode >= 0 else 128 - child.returncode

    def _poll(child: subprocess.Popen[bytes]) -> int | None:
        """Return None if the command has ended, the signal number if it has just been stopped, and otherwise 0."""
        pid, status = os.waitpid(child.pid, os.WNOHANG | os.WUNTRACED)
        if pid and not os.WIFSTOPPED(status):
            child.returncode = os.waitstatus_to_exitcode(status)
            return None
        return pid and os.WSTOPSIG(status)

    def _await_terminal(child: subprocess.Popen[bytes], stop: int) -> bool:
        """Return whether the terminal has stopped the command. If so, hand the terminal to the command."""
        own = os.getpgrp()
        is_suspended = stop == signal.SIGTSTP and _pass_terminal(child.pid, own)
        if not is_suspended and stop not in (signal.SIGTTIN, signal.SIGTTOU):
            return False
        # After Ctrl-Z, or if this job is in the background, stop this process too, until the user runs `fg`.
        if is_suspended or not _pass_terminal(own, child.pid):
            os.killpg(own, stop)
            _pass_terminal(own, child.pid)
        return True

    def _pass_terminal(old: int, new: int) -> bool:
        """Move the terminal from process group `old` to `new`, and return whether `old` had the terminal."""
        # Block SIGTTOU, which would stop a background process when it takes the terminal back.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
        try:
            with open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123 - a device
                if has_it := os.tcgetpgrp(terminal.fileno()) == old:
                    os.tcsetpgrp(terminal.fileno(), new)
        except OSError:  # there is no terminal
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return has_it

    def _end(child: subprocess.Popen[bytes], target: int, kill_after: float) -> None:
        """End the command, and all processes of its group."""
        until = time.monotonic() + kill_after
        _signal(target, signal.SIGTERM)
        _signal(target, signal.SIGCONT)  # a stopped process handles no signal
        while child.poll() is None or (target < 0 and _signal(target, 0)):
            if time.monotonic() > until:
                _signal(target, signal.SIGKILL)
                break
            time.sleep(_POLL_INTERVAL)
        child.wait()

    def _signal(target: int, number: int) -> bool:
        """Send a signal to a process or a group, and return whether it exists."""
        try:
            os.kill(target, number)
        except ProcessLookupError:
            return False
        except PermissionError:
            if target < 0 and _REFUSES_ZOMBIES:
                return False
            raise
        return True
