"""How a process uses a shared object that an earlier `version` has stored, and may still change."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from coterie._base.inspection.objects import slots_of
from coterie._cluster.recipes.objects.attributes import attributes_of
from coterie._cluster.recipes.objects.definitions import Definition
from coterie._cluster.recipes.objects.encoding import CallCodec, Codec, MethodCall
from coterie._cluster.recipes.objects.errors import DEPLOY, LOCAL_ERRORS, STORE_IT, CannotFollowError
from coterie._cluster.recipes.objects.records import Snapshot, tag_of, unpacked, version_of
from coterie._cluster.recipes.pickling import pickles
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE, copier_of
from coterie._cluster.recipes.pickling.shapes import ShapeError, Unconverted
from coterie.exceptions import StoppedError


class _Unmigrated(NamedTuple):
    """A state stored by an earlier version, and the commands of that version that came after it."""

    version: int
    data: bytes
    declared: set[str] | None
    commands: list[bytes]


class Migration:
    """Keeps the state and the calls of an earlier version, and computes this version's state from them.

    Wherever a method takes `commands`, it is the number of commands that the copy has seen.
    """

    def __init__(
        self,
        definition: Definition,
        codec: Codec,
        calls: CallCodec,
        migrate: Callable[[Any, int], object] | None,
    ) -> None:
        self._definition = definition
        self._codec = codec
        self._calls = calls
        self._migrate = migrate
        #: Whether all changes so far were made by processes with a lower `version`. Those processes may make
        #: more changes, so this process must not store a snapshot.
        self.is_of_earlier_version = False
        # The input for `migrate`. It is kept until this version changes the object.
        self._unmigrated: _Unmigrated | None = None
        # Whether that input has changed since the state was last computed from it.
        self._needs_migration = False
        # The stored result of a migration that this process cannot run itself.
        self._stored_migration: _Unmigrated | None = None
        # The number of commands that it covers.
        self._migrated_commands = -1

    def applies_to(self, version: int) -> bool:
        """Return whether a state of this version needs a migration: by `migrate`, or one that is already stored."""
        if self._migrate is not None:
            return version < self._definition.version
        return self._stored_migration is not None and version < self._stored_migration.version

    def last_foreign_migration(self) -> int:
        """Return the highest version whose migration this process may be unable to run, and would have to load."""
        return self._definition.version - (self._migrate is not None)

    def skipped_migrations(self) -> range:
        """Return the versions whose stored migrations would be lost if this process made its first call now."""
        if self._migrate is not None or not self.is_of_earlier_version:
            return range(0)
        stored = self._stored_migration.version if self._stored_migration else 0
        return range(stored + 1, self._definition.version + 1)

    def use_migration(self, snapshot: Snapshot, data: bytes) -> None:
        """Start from the stored result of a migration, as long as the earlier version makes no further call."""
        version = version_of(tag_of(snapshot.folder))
        self._stored_migration = _Unmigrated(version, data, snapshot.declared, [])
        self._migrated_commands = snapshot.commands

    def is_migrated(self) -> bool:
        """Return whether the state is a result of `migrate` that no call has changed."""
        return self._migrate is not None and self.is_of_earlier_version and not self._needs_migration

    def end(self) -> None:
        """Note that this version has made its first call."""
        self.is_of_earlier_version = False
        self._unmigrated = None
        self._needs_migration = False

    # Snapshots

    def forget_if_replaced(self, version: int) -> None:
        """Forget the stored migration if a snapshot of this version has replaced it."""
        if self._stored_migration is not None and version >= self._stored_migration.version:
            self._stored_migration = None
            self._migrated_commands = -1

    def check_readable(self, snapshot: Snapshot, data: bytes) -> None:
        """Raise an exception if a snapshot cannot be loaded as the input for `migrate`."""
        # Skip the snapshot if a stored migration covers it, because the snapshot's classes may no longer exist.
        if snapshot.commands > self._migrated_commands:
            self._load_for_migration(data, Unconverted())

    def restart(self, version: int, snapshot: Snapshot, data: bytes) -> None:
        """Start from a snapshot of this version or an earlier one."""
        migrates = self.applies_to(version)
        # The migration is deferred until the calls that follow the snapshot have arrived.
        self._unmigrated = _Unmigrated(version, data, snapshot.declared, []) if migrates else None
        self._needs_migration = migrates
        self.is_of_earlier_version = version < self._definition.version

    # Calls of another version

    def admit(self, tag: str, batch: bytes, state: Any, commands: int) -> None:
        """Raise `CannotFollowError` unless this process can do without these calls, or may repeat them."""
        try:
            self._check_other_version(tag, batch, state, commands)
        except CannotFollowError:
            if commands >= self._migrated_commands:
                raise
            self._unmigrated = None  # the stored migration contains these calls
        self.is_of_earlier_version |= not commands

    def _check_other_version(self, tag: str, batch: bytes, state: Any, commands: int) -> None:
        """Raise `CannotFollowError` unless this process may repeat these calls of another version."""
        version = version_of(tag)
        reason = f"its latest calls were made with other code, in version {version}"
        if version > self._definition.version:
            raise CannotFollowError(
                reason, f"This process has version={self._definition.version}: deploy the newer code"
            )
        # The methods of a built-in class are the same in all versions.
        is_same = self._definition.is_built_in and not tag.partition(".")[2]
        if is_same:
            calls = [self._calls.decode(command, Unconverted()) for command in unpacked(batch)]
            for command, call in zip(unpacked(batch), calls, strict=True):
                self._calls.check_fields(command, call, state, STORE_IT)
            is_same = self._calls.is_forced or not self._runs_comparisons(calls, state)
        if self.applies_to(version):
            # Coterie releases without code version tags did not store the initial state, so take it from the factory.
            if is_same and not (tag or commands or self._unmigrated or state):
                self._unmigrated = _Unmigrated(0, self._codec.saved(state), None, [])
            # The methods in this process expect the migrated state, but these calls were made before the migration.
            if not is_same or self._unmigrated is None or self._unmigrated.version != version:
                raise CannotFollowError(f"{reason}, and must come before the migration", STORE_IT)
        elif not (self._calls.is_forced or (is_same and (self.is_of_earlier_version or not commands))):
            raise CannotFollowError(reason)

    def _runs_comparisons(self, calls: list[MethodCall], state: Any) -> bool:
        """Return whether calls of a list or a deque compare more than plain data, and so run the program's code."""
        methods = {method for method, _, _ in calls}
        values = [value for _, args, _ in calls for value in args]
        if not (issubclass(self._definition.kind, Sequence) and methods & {"remove", "sort"}):
            return False
        if "sort" in methods:
            old = self._unmigrated
            values += state if old is None else self._before_migration(old, Unconverted())
        return any(type(value) not in IMMUTABLE and copier_of(value) is None for value in values)

    def add_calls(self, batch: bytes) -> int:
        """Add calls to the input for `migrate`, and return how many they are."""
        commands = [*unpacked(batch)]
        if self._unmigrated is not None:
            self._unmigrated.commands.extend(commands)
        self._needs_migration = True
        return len(commands)

    # Migrating

    def run(self, commands: int) -> tuple[object, set[str]] | None:
        """Return the migrated state and its declared attributes; None if the input has not changed."""
        is_stored = commands == self._migrated_commands
        old = self._stored_migration if is_stored else self._unmigrated
        if not self._needs_migration or old is None:
            return None
        if self._migrate is None and not is_stored:
            raise StoppedError(
                f"{self._definition.name!r} is intact, but version {old.version} has changed it after its migration to version "
                f"{self._stored_migration and self._stored_migration.version}: open it with the migrate function"
            )
        try:
            if self._migrate is None:
                state = self._codec.load(old.data, is_call=False)
                declared = set(attributes_of(state)) if old.declared is None else old.declared
            else:
                state, declared = self._convert(old)
        except StoppedError:
            raise
        except Exception as error:
            raise StoppedError(
                f"{self._definition.name!r} is intact, but its stored state cannot be read here ({error}). {DEPLOY}"
            ) from error
        declared = self._definition.complete(
            state, old.version, declared, is_migrated=self._migrate is not None
        )
        self._needs_migration = False
        return state, declared

    def _convert(self, old: _Unmigrated) -> tuple[object, set[str]]:
        unconverted = Unconverted()
        try:
            return self._migrated(old, unconverted)
        except StoppedError:
            # For a dict, retry without stand-in classes. Then only the entries with unconverted values fail.
            if self._definition.kind is dict and unconverted.stand_ins:
                with contextlib.suppress(Exception):
                    return self._migrated(old, Unconverted(makes_stand_ins=False))
            raise

    def _migrated(self, old: _Unmigrated, unconverted: Unconverted) -> tuple[object, set[str]]:
        """Return the migrated state, and the declared attributes that `migrate` has not removed."""
        state = self._before_migration(old, unconverted)
        before = set(attributes_of(state))
        loaded_kind = type(state)
        declared = before if old.declared is None else old.declared
        try:
            if self._migrate is not None and (migrated := self._migrate(state, old.version)) is not None:
                state = migrated
            unconverted.check()
            if loaded_kind is not self._definition.kind and type(state) is _with_dict(self._definition.kind):
                vars(state).clear()
                state = self._codec.loads(self._codec.dumps(state, loaded_kind), self._definition.kind)
        except Exception as error:
            raise StoppedError(
                f"migrate has failed for version {old.version} of {self._definition.name!r}, which is unchanged: {error!r}"
            ) from error
        return state, declared - (before - attributes_of(state).keys())

    def _before_migration(self, old: _Unmigrated, unconverted: Unconverted) -> Any:
        """Return a new copy of the state as the earlier version has it."""
        state = self._load_for_migration(old.data, unconverted)
        for command in old.commands:
            try:
                self._definition.call(state, *self._calls.decode(command, unconverted))
            except (*LOCAL_ERRORS, CannotFollowError, StoppedError) as error:
                raise StoppedError(
                    f"{self._definition.name!r} is intact, but a call of version {old.version} has raised {error!r} here. {STORE_IT}"
                ) from error
            except Exception:  # noqa: BLE001, S112 - the original caller has already received this exception
                continue
        return state

    def _load_for_migration(self, data: bytes, unconverted: Unconverted) -> object:
        try:
            return self._codec.load(data, unconverted, is_call=False)
        except (AttributeError, ShapeError):  # a stored attribute has no slot any more
            if not slots_of(self._definition.kind):
                raise
            return pickles.loads(data, _with_dict(self._definition.kind), unconverted)


@functools.cache
def _with_dict(kind: type) -> type:
    """Return a subclass whose instances accept any attribute, although the class has slots."""
    return type(kind.__name__, (kind,), {"__module__": kind.__module__})
