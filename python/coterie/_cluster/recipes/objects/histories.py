"""What has happened to a copy since the last snapshot. It tells when the next is due."""

from __future__ import annotations

from coterie._cluster.recipes.objects.records import Snapshot

#: The minimum number of commands between two snapshots. A large state is saved less often: only when the commands since
#: the last snapshot are about as large as the state itself.
COMMANDS_MIN = 256
_BYTES_PER_COMMAND = 256
# Large commands trigger a snapshot earlier: once their total size exceeds both this many bytes and twice the size of
# the state.
_LOG_BYTES_MIN = 1 << 20


def interval_for(state_bytes: int) -> int:
    """Return the number of commands between two snapshots of a state of this size."""
    return max(COMMANDS_MIN, state_bytes // _BYTES_PER_COMMAND)


def is_log_large(log_bytes: int, state_bytes: int) -> bool:
    """Return whether a snapshot should replace the log, however few its commands are."""
    return log_bytes > max(_LOG_BYTES_MIN, 2 * state_bytes)


class History:
    """Counts the commands of a copy."""

    def __init__(self) -> None:
        #: The number of commands that were applied to the object since it was created.
        self.commands = 0
        #: The number of commands between two snapshots.
        self.interval = COMMANDS_MIN
        #: The size of the latest snapshot.
        self.state_bytes = 0
        # The total size of the calls after it.
        self._log_bytes = 0
        #: Whether enough has happened, with the latest batch, to save the state.
        self.is_at_snapshot = False
        #: The sequence number of the latest command whose effect may depend on the fields of a class. A
        #: process that runs different code may be unable to replay such a command.
        self.compared = 0
        #: Whether a `sort` has run with a key. That may give each process another order, so all load the next snapshot.
        self.has_run_key = False

    def restart(self, snapshot: Snapshot, size: int) -> None:
        """Note that the state was replaced with that of a snapshot, which has `size` bytes."""
        self.commands = snapshot.commands
        self.interval = snapshot.interval
        self.state_bytes = size
        self._log_bytes = 0
        self.is_at_snapshot = False
        self.compared = 0
        self.has_run_key = False

    def note_batch(self, commands: int, size: int) -> None:
        """Note that a batch of `size` bytes was applied."""
        ends_interval = (self.commands + commands) // self.interval > self.commands // self.interval
        self.commands += commands
        self._log_bytes += size
        self.is_at_snapshot = ends_interval or is_log_large(self._log_bytes, self.state_bytes)
        if self.is_at_snapshot:
            self._log_bytes = 0
