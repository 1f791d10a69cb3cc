"""Runs the command of `coterie lock`, and ends all its processes before another holder can get the lock.

The process that the user starts is the *wrapper*. It forks a *supervisor*, which holds the lock and is the command's
parent. If the wrapper is killed, the supervisor keeps the lock until it has killed the command. If the supervisor is
killed, the wrapper kills the command. A shell does so if both are killed at once.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Protocol

from coterie._base.system import refuse_on_windows

# Seconds between SIGKILL and the earliest end of the lease.
_KILL_MARGIN = 0.2


class Hold(Protocol):
    """The lock under which the command runs."""

    def wait_lost(self, timeout: float, /) -> bool:
        """Wait for the loss, and return whether it has happened."""

    def time_left(self) -> float:
        """Return the seconds for which the lock stays held if no further renewal succeeds."""


#: Runs a command, given its words, further variables, the lock, `kill_after` and a function that prints an error.
Supervise = Callable[[list[str], dict[str, str], Hold, float, Callable[[str], object]], int | None]


def lease_seconds(ttl: float, kill_after: float) -> float:
    """Return a time to live that survives the same outages as `ttl`, and then leaves time to end the command."""
    # A lease is renewed when two thirds of it are left.
    return ttl + 1.5 * (kill_after + _KILL_MARGIN)


def check_support() -> None:
    """Raise `ConfigError` if this system cannot supervise a command."""
    refuse_on_windows("coterie lock", "run the command from Python, inside `with client.lock(name):`")


if sys.platform == "win32":

    def in_supervisor(main: Callable[[Supervise], int]) -> int:
        """Fail, as `check_support` has."""
        raise NotImplementedError("Windows has no signal that asks a command to stop")

else:
    import contextlib
    import errno
    import os
    import pickle
    import signal
    import socket
    import subprocess
    import threading
    import time
    from collections.abc import Collection
    from typing import NoReturn

    from coterie._base.system import descendants
    from coterie._base.system.clocks import now

    # Seconds between checks of whether the command is still running. Losing the lock ends the wait at once.
    _POLL_INTERVAL = 0.02
    # A shell script that reads a process id, and kills that process when stdin closes.
    _GUARD = 'read target && { read _; kill -s KILL -- "$target"; } 2>/dev/null'
    _STOPS = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT)
    # The supervisor sends this signal to a suspended wrapper, which sends it back once it runs again.
    _ECHO = signal.SIGURG
    # Tells the supervisor that the wrapper has died. Before the command starts, it ends the supervisor.
    _ORPHANED = signal.SIGUSR2

    def in_supervisor(main: Callable[[Supervise], int]) -> int:
        """Call `main` in a forked supervisor, forward signals to it, and return or raise its outcome."""
        # An ignored signal, as under nohup, must stay ignored in the command.
        stops = [each for each in _STOPS if signal.getsignal(each) != signal.SIG_IGN]
        received: set[int] = set()

        def forward(number: int, _: object) -> None:
            received.add(number)
            _signal(child, number)

        with contextlib.ExitStack() as stack:
            guard = stack.enter_context(
                subprocess.Popen(["/bin/sh", "-c", _GUARD], stdin=subprocess.PIPE, start_new_session=True)  # noqa: S603 - a constant
            )
            stack.callback(guard.kill)
            spared = descendants.find()
            descendants.adopt_orphans()
            stack.callback(descendants.adopt_orphans, adopts=False)
            near, far = map(stack.enter_context, socket.socketpair())
            # Block the signals until each process has its handlers.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, [*stops, _ECHO])
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            if (child := os.fork()) == 0:
                near.close()
                _Supervisor(far, guard.stdin.fileno(), stops).run(main, mask)  # type: ignore[union-attr]
            far.close()
            for each in (*stops, _ECHO):
                stack.callback(signal.signal, each, signal.signal(each, forward))
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            report = b"".join(iter(lambda: near.recv(1 << 16), b""))
            status = os.waitpid(child, 0)[1]
            if not report:
                guard.communicate()  # it kills the command's group, also on a system without subreapers
                _kill_descendants(spared)
                return _shell_status(status)
        outcome: int | BaseException = pickle.loads(report)  # noqa: S301 - from our own child
        is_interrupted = outcome == 128 + signal.SIGINT or isinstance(outcome, KeyboardInterrupt)
        if is_interrupted and signal.SIGINT in received and _pass_terminal(os.getpgrp(), os.getpgrp()):
            # After Ctrl-C, bash continues its script unless the signal itself ends this process.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    class _Supervisor:
        """The process that holds the lock."""

        def __init__(self, wrapper: socket.socket, guard: int, stops: list[signal.Signals]) -> None:
            self._socket = wrapper
            self._guard = guard
            self._stops = stops
            self._wrapper = os.getppid()
            # The wrapper's process group, which a shell treats as the job.
            self._job = os.getpgrp()
            # Give the command its own process group, so that signals reach all its children. Do not do so if stdin is
            # a terminal, because only the foreground process group can use the terminal.
            self._has_group = not os.isatty(0)
            self._received: list[int] = []
            self._command = self._target = 0
            self._status: int | None = None
            # The earliest end of the lease, and the most time that it has ever had left.
            self._expires_at = 0.0
            self._longest = 0.0

        def run(self, main: Callable[[Supervise], int], mask: Collection[int]) -> NoReturn:
            """Send the outcome of `main` to the wrapper, and exit."""
            outcome: int | BaseException
            try:
                try:
                    signal.signal(_ORPHANED, signal.SIG_DFL)
                    if signal.SIGINT in self._stops:
                        signal.signal(signal.SIGINT, _interrupt_once)
                    threading.Thread(target=self._await_wrapper, daemon=True).start()
                    signal.pthread_sigmask(signal.SIG_SETMASK, {*mask} - {_ECHO, _ORPHANED})
                    outcome = main(self._supervise)
                except BaseException as error:  # noqa: BLE001 - the wrapper raises it
                    outcome = error
                self._socket.sendall(pickle.dumps(outcome))
            finally:
                os._exit(1)

        def _await_wrapper(self) -> None:
            with contextlib.suppress(OSError):
                self._socket.recv(1)
            os.kill(os.getpid(), _ORPHANED)

        def _supervise(
            self,
            words: list[str],
            variables: dict[str, str],
            hold: Hold,
            kill_after: float,
            complain: Callable[[str], object],
        ) -> int | None:
            """Run the command, and return its exit status as a shell would, or None if it was ended for the lock."""
            for each in (*self._stops, _ECHO, _ORPHANED):
                signal.signal(each, lambda number, _: self._received.append(number))
            # The terminal may suspend the job before this process has left it. The command does not inherit a handler.
            for each in (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU):
                if signal.getsignal(each) != signal.SIG_IGN:
                    signal.signal(each, lambda *_: None)
            descendants.adopt_orphans()
            try:
                self._start(words, variables)
            except OSError as error:
                remedy = (
                    ". Begin a script with a line such as #!/bin/sh" if error.errno == errno.ENOEXEC else ""
                )
                complain(f"cannot run {words[0]!r}: {error.strerror}{remedy}")
                return 127 if isinstance(error, FileNotFoundError) else 126
            try:
                return self._follow(hold, kill_after)
            except BaseException:
                self._end(0.0)
                raise
            finally:
                _pass_terminal(self._command, self._job)

        def _start(self, words: list[str], variables: dict[str, str]) -> None:
            def announce() -> None:
                # This runs in the child before `exec`, so that the guard knows the process id before the command starts.
                os.write(self._guard, b"%d\n" % (-os.getpid() if self._has_group else os.getpid()))

            command = subprocess.Popen(  # noqa: S603 - the user's own command
                words,
                env=os.environ | variables,
                # Keep inherited descriptors open for commands like `cat <(…)`. Those we opened are close-on-exec.
                close_fds=False,
                process_group=0 if self._has_group else None,
                preexec_fn=announce,  # noqa: PLW1509 - it takes no lock
            )
            command.returncode = 0  # so that it leaves the waiting to `_reap`
            self._command = command.pid
            self._target = -command.pid if self._has_group else command.pid
            # Leave the job, so that the lock stays held while the job is suspended, and after it is killed.
            os.setpgid(0, 0)
            signal.signal(signal.SIGTTOU, signal.SIG_IGN)

        def _follow(self, hold: Hold, kill_after: float) -> int | None:
            was_asked_to_stop = False
            pause = _POLL_INTERVAL / 16  # many commands end at once
            while True:
                if self._is_ending(hold, kill_after):
                    self._end(min(kill_after, self._expires_at - _KILL_MARGIN - now()))
                    return None
                stop = self._reap()
                if self._has_group and stop:
                    self._share_terminal(stop)
                while self._received:
                    if (number := self._received.pop(0)) == _ORPHANED:
                        self._end(0.0)
                    elif number == _ECHO:
                        self._resume()
                    else:
                        was_asked_to_stop = True
                        # If the command is in the wrapper's group, the terminal has already sent it Ctrl-C and similar
                        # signals.
                        if self._status is None and (number == signal.SIGTERM or self._has_group):
                            _signal(self._target, number)
                if self._status is not None:
                    # A script that is interrupted leaves its programs behind. One that ends by itself may mean to.
                    if was_asked_to_stop or os.WIFSIGNALED(self._status):
                        self._end(min(kill_after, self._expires_at - _KILL_MARGIN - now()))
                    return _shell_status(self._status)
                hold.wait_lost(pause)
                pause = min(2 * pause, _POLL_INTERVAL)

        def _is_ending(self, hold: Hold, kill_after: float) -> bool:
            """Return whether the lock is lost, or has only the time left that ending the command may take."""
            asked = now()
            left = hold.time_left()
            if hold.wait_lost(0.0):
                return True
            self._expires_at = asked + left
            # A server may grant less than was asked for. Two thirds of that are left even if all is well.
            self._longest = max(self._longest, left)
            return left < min(kill_after + _KILL_MARGIN, 0.6 * self._longest)

        def _reap(self) -> int | None:
            """Collect ended children. Return None if none is left, else the signal that has stopped the command, or 0."""
            stop = 0
            try:
                while (child := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
                    if child[0] == self._command and os.WIFSTOPPED(child[1]):
                        stop = os.WSTOPSIG(child[1])
                    elif child[0] == self._command:
                        self._status = child[1]
            except ChildProcessError:
                return None
            return stop

        def _share_terminal(self, stop: int) -> None:
            """If the terminal has stopped the command, hand the terminal to it, now or when the job continues."""
            is_suspended = stop == signal.SIGTSTP and _pass_terminal(self._command, self._job)
            if not is_suspended and stop not in (signal.SIGTTIN, signal.SIGTTOU):
                return
            if not is_suspended and _pass_terminal(self._job, self._command):
                self._resume()
            else:
                # After Ctrl-Z, or if the job is in the background, stop the wrapper too, until the user runs `fg`.
                _signal(-self._job, stop)
                _signal(self._wrapper, _ECHO)

        def _resume(self) -> None:
            _pass_terminal(self._job, self._command)
            _signal(self._target, signal.SIGCONT)

        def _end(self, seconds: float) -> None:
            """End the command and all its descendants: with SIGTERM, and after `seconds` with SIGKILL."""
            until = now() + seconds
            # Without a subreaper, an orphan is found only by its group.
            group = [self._target] if self._has_group and sys.platform != "linux" else []
            if seconds > 0:
                for each in [*descendants.find(), *group]:
                    _signal(each, signal.SIGTERM)
                    _signal(each, signal.SIGCONT)  # a stopped process handles no signal
            while self._reap() is not None or any(_signal(each, 0) for each in group):
                if now() >= until or _ORPHANED in self._received:
                    for each in [*descendants.find(), *group]:
                        _signal(each, signal.SIGKILL)
                time.sleep(_POLL_INTERVAL)

    def _interrupt_once(*_: object) -> NoReturn:
        # Ctrl-C arrives twice: from the terminal, and from the wrapper.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        raise KeyboardInterrupt

    def _kill_descendants(spared: Collection[int]) -> None:
        """Kill what a dead supervisor has left behind."""
        while killed := [each for each in descendants.find(spared) if _signal(each, signal.SIGKILL)]:
            for each in killed:
                with contextlib.suppress(ChildProcessError):  # it is not our child yet
                    os.waitpid(each, 0)

    def _shell_status(status: int) -> int:
        code = os.waitstatus_to_exitcode(status)
        return code if code >= 0 else 128 - code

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

    def _signal(target: int, number: int) -> bool:
        """Send a signal to a process or a group, and return whether that was possible."""
        try:
            os.kill(target, number)
        except (ProcessLookupError, PermissionError):
            return False  # also for another user's process, and on macOS for a group of zombies
        return True
