"""The state of a shared object in one process, and the commands that change it. Without I/O, clock or threads."""

from __future__ import annotations

import inspect
import io
import pickle
from collections.abc import Callable, Container, Iterator
from typing import Any, NamedTuple

from coterie._cluster.client.arguments import applying, refused, whole_number
from coterie._cluster.recipes.objects.attributes import attributes_of, class_containers
from coterie._cluster.recipes.objects.definitions import Definition
from coterie._cluster.recipes.objects.determinism import (
    assigned_class_attributes,
    clock_or_draw,
    mutated_attributes,
)
from coterie._cluster.recipes.objects.encoding import CODECS, Call, CallCodec, Codec
from coterie._cluster.recipes.objects.errors import DEPLOY, LOCAL_ERRORS, CannotFollowError
from coterie._cluster.recipes.objects.histories import History
from coterie._cluster.recipes.objects.methods import Arguments, Keywords, is_marked
from coterie._cluster.recipes.objects.migrations import Migration
from coterie._cluster.recipes.objects.records import Snapshot, tag_of, unpacked, version_of
from coterie._cluster.recipes.objects.results import Items, detach_error, for_caller
from coterie.exceptions import ConfigError, StoppedError, UnknownOutcomeError


class Outcome(NamedTuple):
    """The result or exception of a command."""

    value: object
    error: BaseException | None


class Replica:
    """The copy of a shared object in one process."""

    def __init__(
        self,
        name: str,
        factory: Callable[[], Any],
        codec: str = "pickle",
        version: int = 0,
        migrate: Callable[[Any, int], object] | None = None,
        *,
        check_methods: bool = True,
    ) -> None:
        if codec not in CODECS:
            raise refused("codec", codec, " or ".join(map(repr, CODECS)))
        if not callable(factory) or inspect.iscoroutinefunction(factory):
            raise refused("factory", factory, "a class, or a function that returns the initial object")
        version = whole_number("version", version)
        if migrate is not None and not (callable(migrate) and version):
            expected = "a function of the object and its stored version, together with version=1 or more"
            raise refused("migrate", migrate, expected)
        self.name = name
        self._checks_methods = check_methods
        self.state = factory()
        self.definition = Definition(name, factory, self.state, version)
        self.kind = self.definition.kind
        self.codec = Codec(codec, self.kind)
        self.calls = CallCodec(self.definition, self.codec)
        self.history = History(self.definition, self.codec)
        self.migration = Migration(self.definition, self.codec, self.calls, migrate)
        # The names of the attributes that the object is known to declare. If the stored state lacks an
        # attribute, only this set shows whether the attribute is new or was deleted by a method.
        self._declared = set(attributes_of(self.state))
        self._class_containers = class_containers(self.state)
        # If the object cannot be stored, reject it now instead of failing at the first snapshot.
        reloaded = self.codec.checked(self.codec.saved(self.state))
        if self.definition.digest(reloaded) != self.definition.digest(self.state):
            raise ConfigError(
                f"a {self.kind.__name__} cannot be shared with codec={codec!r}, which does not store all of it"
            )
        self.state = reloaded  # it has no read-only parts, even if the factory has read another shared object

    def check_kind(self, name: str) -> None:
        """Raise `ConfigError` if other processes share another kind of object under this name."""
        if name != self.codec.kind_name():
            raise ConfigError(
                f"{self.name!r} is shared as another kind of object: a {name}, and not a {self.codec.kind_name()}"
            )

    def check_change(self, method: str) -> None:
        """Raise `ConfigError` if a method's own code shows that its effect would differ between processes."""
        if not self._checks_methods:
            return
        if source := clock_or_draw(self.kind, method):
            raise ConfigError(
                f"{self.kind.__name__}.{method} uses {source}, so each process would get another result, and {self.name!r} is "
                "unchanged: pass the value as an argument, or mark the method with @reads if it changes nothing. "
                "If the value never affects the object, open it with check_methods=False"
            )
        self._refuse_class_attributes(method, assigned_class_attributes(self.kind, method))
        if self._class_containers:
            self._check_class_containers(method, mutated_attributes(self.kind, method))

    def _check_class_containers(self, method: str, changed: set[str]) -> None:
        # An instance may have got its own attribute since it was created.
        if names := changed & self._class_containers.keys():
            self._refuse_class_attributes(method, names - attributes_of(self.state).keys())

    def _refuse_class_attributes(self, method: str, names: set[str]) -> None:
        if names:
            raise ConfigError(
                f"{self.kind.__name__}.{method} changes the class attribute {min(names)!r}, which is not stored: set it "
                "in __init__. If it is only a cache, open the object with check_methods=False"
            )

    # Applying calls

    def apply(self, revision: int, batch: bytes, *, is_ours: bool, tag: str = "") -> list[Outcome]:
        """Apply commands that take effect in one revision, and return their outcomes if this process needs them.

        Raises
        ------
        CannotFollowError
            If this process cannot be sure that the commands would have the same effect here as they had for their
            caller.
        """
        history = self.history
        history.check_reads(self.state)
        version = version_of(tag)
        if version != self.definition.version:
            self.migration.admit(tag, batch, self.state, history.commands)
            if self.migration.applies_to(version):
                history.commands += self.migration.add_calls(batch)
                return []
        elif self.definition.is_foreign(tag) and not self.calls.is_forced:
            raise CannotFollowError("its latest calls were made with other code of its class")
        elif self.migration.is_of_earlier_version:
            self.migrate()
            self.migration.end()
        commands_before = history.commands
        outcomes = []
        containers = self._class_containers if is_ours and self._checks_methods else None
        for method, args, named in self._calls_in(batch):
            history.note_call(method, revision)
            sizes = {name: len(each) for name, each in containers.items()} if containers else {}
            outcome = self._apply(method, args, named)
            if outcome.error is not None and tag and self.definition.has_code:
                history.failures.add(history.commands, is_ours=is_ours)
            if is_ours:
                outcomes.append(self._outside(outcome, (method, args, named), sizes))
            elif tag and isinstance(outcome.error, LOCAL_ERRORS) and not self.calls.is_forced:
                raise CannotFollowError(
                    f"{method} has raised {outcome.error!r}, perhaps only in this process"
                )
        history.note_batch(self.state, len(batch), commands_before)
        return outcomes

    def _calls_in(self, batch: bytes) -> list[Call]:
        """Return the calls to apply next, or raise `CannotFollowError` before any of them has an effect."""
        calls = []
        compares = False
        for command in unpacked(batch):
            calls.append(self.calls.decode(command))
            compares |= self.calls.check_fields(command, calls[-1], self.state)
        if compares:
            self.history.compared = self.history.commands + len(calls)
        return calls

    def _apply(self, method: str, args: Arguments, named: Keywords) -> Outcome:
        # While `applying.name` is set, this thread's requests to the cluster are refused.
        applying.name = f"{self.name!r}.{method}"
        try:
            value = self.definition.call(self.state, method, args, named)
            # Consume iterators right away, because a generator's body runs only when it is iterated, and it must run in
            # every process.
            return Outcome(Items(value) if isinstance(value, Iterator) else value, None)
        except BaseException as error:  # noqa: BLE001 - every process gets this error, and the calling process raises it
            return Outcome(None, error)
        finally:
            applying.name = ""

    def _outside(self, outcome: Outcome, call: Call, sizes: dict[str, int]) -> Outcome:
        """Prepare an outcome for its caller. `sizes` are those of the class's containers before the call."""
        method, args, _ = call
        if outcome.error is not None:
            detach_error(outcome.error)
        try:
            if sizes:  # `check_change` does not see the functions that a method calls
                resized = {name for name, size in sizes.items() if len(self._class_containers[name]) != size}
                self._check_class_containers(method, resized)
            return Outcome(self.for_caller(outcome.value, method, args), outcome.error)
        except StoppedError as error:  # A `StoppedError` would wrongly imply that the call had no effect.
            message = f"the call has taken effect in {self.name!r}, but its result is lost: {error}"
            return Outcome(None, UnknownOutcomeError(message))
        except BaseException as error:  # noqa: BLE001 - only the caller gets this error
            return Outcome(None, error)

    # Snapshots and migrations

    def snapshot(self, revision: int, unique: str) -> tuple[Snapshot, bytes]:
        """Return the present state as bytes, and its description with a key prefix that contains `unique`."""
        return self.history.snapshot(self.state, self._declared, revision, unique)

    def adopt(self, snapshot: Snapshot) -> bool:
        """Compare this copy with a snapshot that some process has saved; see `History.adopt`."""
        return self.history.adopt(
            snapshot, self.state, is_of_earlier_version=self.migration.is_of_earlier_version
        )

    def restore(self, snapshot: Snapshot, data: bytes) -> None:
        """Replace the state with that of a snapshot."""
        tag = tag_of(snapshot.folder)
        version = version_of(tag)
        if version > self.definition.version:
            raise StoppedError(
                f"{self.name!r} is stored in version {version}, and this process has version={self.definition.version}: deploy the newer code"
            )
        self.codec.is_partial = False
        self.migration.forget_if_replaced(version)
        migrates = self.migration.applies_to(version)
        state = None
        try:
            if migrates:
                self.migration.check_readable(snapshot, data)
            else:
                state = self.codec.load(data, is_call=False)
        except Exception as error:
            raise CannotFollowError(f"its stored state cannot be read here ({error})", DEPLOY) from error
        if not migrates:
            declared = set(attributes_of(state)) if snapshot.declared is None else snapshot.declared
            if tag != self.definition.tag:
                declared = self.definition.complete(state, version, declared, is_migrated=False)
            self.state = state
            self._declared = declared
        self.migration.restart(version, snapshot, data)
        self.history.restart(snapshot, len(data))

    def migrate(self) -> None:
        """Bring the state up to date with the snapshot and the calls of an earlier version."""
        if (migrated := self.migration.run(self.history.commands)) is not None:
            self.state, self._declared = migrated

    # Reading

    def read(self, name: str, args: Arguments, named: Keywords) -> object:
        """Return the result of a read-only method, or the value of an attribute."""
        if is_marked(self.kind, name):
            self.history.note_read(self.state, name)
        try:
            return self.for_caller(self.definition.call(self.state, name, args, named), name, args)
        except Exception as error:
            detach_error(error)
            raise

    def for_caller(self, value: object, name: str, args: Arguments) -> object:
        """Return the result of a method or an attribute as its caller gets it."""
        return for_caller(
            value, self.state, name, args, None if self.definition.is_built_in else self._held_ids
        )

    def _held_ids(self) -> Container[int]:
        pickler = pickle.Pickler(io.BytesIO())
        pickler.dump(self.state)
        return pickler.memo.copy()
