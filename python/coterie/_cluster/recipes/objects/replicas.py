"""The state of a shared object in one process, and the commands that change it. Without I/O, clock or threads."""

from __future__ import annotations

import functools
import inspect
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from coterie._cluster.client.arguments import applying, refused, whole_number
from coterie._cluster.recipes.objects.attributes import attributes_of
from coterie._cluster.recipes.objects.class_attributes import ClassAttributes, clear_method_caches
from coterie._cluster.recipes.objects.definitions import Definition
from coterie._cluster.recipes.objects.encoding import CODECS, CallCodec, Codec, MethodCall
from coterie._cluster.recipes.objects.errors import DEPLOY, LOCAL_ERRORS, CannotFollowError
from coterie._cluster.recipes.objects.histories import History, interval_for
from coterie._cluster.recipes.objects.identities import find_loss
from coterie._cluster.recipes.objects.methods import Arguments, Keywords
from coterie._cluster.recipes.objects.migrations import Migration
from coterie._cluster.recipes.objects.outlines import Outline
from coterie._cluster.recipes.objects.records import Saved, Snapshot, folder_of, tag_of, unpacked, version_of
from coterie._cluster.recipes.objects.results import HeldIds, Items, detach_error, for_caller
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie._cluster.recipes.pickling.pickles import held_ids
from coterie.exceptions import ConfigError, StoppedError, UnknownOutcomeError

# After a read, at most this many elements of the copy are compared, so that a large state is read as fast as a small one.
_ELEMENTS_MAX = 256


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
        self.checks_methods = check_methods
        initial = factory()
        self.definition = Definition(name, factory, initial, version)
        self.kind = self.definition.kind
        self.codec = Codec(codec, self.kind)
        self.calls = CallCodec(self.definition, self.codec)
        self.history = History()
        self.migration = Migration(self.definition, self.codec, self.calls, migrate)
        #: The names of the attributes that the object is known to declare. If the stored state lacks an
        #: attribute, only this set shows whether the attribute is new or was deleted by a method.
        self.declared = set(attributes_of(initial))
        # Loading rejects an object that cannot be stored. It also leaves no read-only value that the factory has read.
        self._initial = self._saved_initial(initial)
        # The copy that reads use. If it is None, `_unused` or a load of `_data` takes its place.
        self._state: Any = self.codec.checked(self._initial)
        self._data: bytes | None = self._initial
        self._unused: object = None
        self._outline: Outline | None = None
        self._held_ids: dict[int, tuple[int, object]] | None = None
        #: What the initial state would lose in the store. This refuses only an object that is not stored yet.
        self.initial_loss = find_loss(initial, self.kind) if self.definition.stores_state else ""
        self.class_attributes: dict[type, ClassAttributes] = {}
        if codec == "json" and self.definition.digest(self.state) != self.definition.digest(initial):
            raise ConfigError(
                f"a {self.kind.__name__} cannot be shared with codec={codec!r}, which does not store all of it"
            )
        # The latest snapshots of this copy: each one's key prefix, with its number of commands. Two threads may save
        # the same state at once, and either snapshot may be the one that is stored.
        self._own_folders: dict[str, int] = {}

    @property
    def state(self) -> Any:
        """The copy that reads use, and to which stored calls are applied."""
        if self._state is None:
            unused = self.take_unused()
            self._state = self.codec.checked(self._data or b"") if unused is None else unused
        return self._state

    def take_unused(self) -> object:
        """Give up the copy if nothing has used it since it was loaded; otherwise return None."""
        unused, self._unused = self._unused, None
        return unused

    def check_kind(self, name: str) -> None:
        """Raise `ConfigError` if other processes share another kind of object under this name."""
        own = self.codec.kind_name()
        if name not in (own, self.codec.kind_name(has_state=self.definition.stores_state)):
            raise ConfigError(f"{self.name!r} is shared as another kind of object: a {name}, and not a {own}")

    def has_random_start(self) -> bool:
        """Return whether the factory gives another state each time."""
        return self._saved_initial(self.definition.factory()) != self._initial

    def _saved_initial(self, initial: object) -> bytes:
        # JSON keeps repeated references only in the form for patches. A pickle in that form would refuse more values.
        return self.codec.saved(
            initial, for_patches=self.definition.stores_state and self.codec.name == "json"
        )

    def encode(self, method: str, args: Arguments, named: Keywords) -> bytes:
        """Return a call of this process as bytes."""
        if self.kind is defaultdict and method == "__getitem__" and self.state.default_factory is not None:
            # The default may differ between processes, so the caller makes it.
            return self.calls.encode("setdefault", (*args, self.state.default_factory()), {})
        return self.calls.encode(method, args, named)

    # Applying calls

    def apply(self, batch: bytes, *, is_ours: bool, tag: str = "") -> list[Outcome]:
        """Apply commands that take effect in one revision, and return their outcomes if this process needs them.

        Raises
        ------
        CannotFollowError
            If this process cannot be sure that the commands would have the same effect here as they had for their
            caller.
        """
        history = self.history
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
        calls = self._calls_in(batch)
        history.note_batch(len(calls), len(batch))
        self._replace(self.state, self.declared)
        outcomes = []
        for call in calls:
            outcome = self.run(self.state, call)
            if is_ours:
                outcomes.append(self.answer(self.state, call, outcome))
            elif tag and isinstance(outcome.error, LOCAL_ERRORS) and not self.calls.is_forced:
                raise CannotFollowError(
                    f"{call[0]} has raised {outcome.error!r}, perhaps only in this process"
                )
        return outcomes

    def _calls_in(self, batch: bytes) -> list[MethodCall]:
        """Return the calls to apply next, or raise `CannotFollowError` before any of them has an effect."""
        calls = []
        compares = False
        runs_key = False
        for command in unpacked(batch):
            calls.append(call := self.calls.decode(command))
            compares |= self.calls.check_fields(command, call, self.state)
            runs_key |= call[0] == "sort" and bool(call[2].get("key"))
        self.history.has_run_key |= runs_key
        if compares or runs_key:
            self.history.compared = self.history.commands + len(calls)
        return calls

    def run(self, state: object, call: MethodCall) -> Outcome:
        """Run a call on a state."""
        method, args, named = call
        # While `applying.name` is set, this thread's requests to the cluster are refused.
        applying.name = f"{self.name!r}.{method}"
        try:
            value = self.definition.call(state, method, args, named)
            # Consume iterators right away, because a generator's body runs only when it is iterated.
            return Outcome(
                Items(value) if type(value) not in IMMUTABLE and isinstance(value, Iterator) else value, None
            )
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            return Outcome(None, error)
        finally:
            applying.name = ""

    def answer(
        self, state: object, call: MethodCall, outcome: Outcome, held: HeldIds | None = None
    ) -> Outcome:
        """Prepare the outcome of a call that has just run for its caller. `held` may save a search of the state."""
        method, args, _ = call
        if outcome.error is not None:
            detach_error(outcome.error)
            return outcome
        if type(outcome.value) in IMMUTABLE:
            return outcome
        if held is None and self.definition.stores_state:
            held = functools.partial(held_ids, state)
        try:
            return Outcome(for_caller(outcome.value, state, method, args, held), None)
        except StoppedError as error:  # A `StoppedError` would wrongly imply that the call had no effect.
            message = f"the call has taken effect in {self.name!r}, but its result is lost: {error}"
            return Outcome(None, UnknownOutcomeError(message))
        except BaseException as error:  # noqa: BLE001 - only the caller gets this error
            return Outcome(None, error)

    # Snapshots and migrations

    def snapshot(self, revision: int, unique: str) -> Saved:
        """Return the present state as bytes, with a key prefix that contains `unique`."""
        definition = self.definition
        commands = self.history.commands
        data = self.codec.saved(self.state)
        self.history.state_bytes = len(data)
        is_migrated = self.migration.is_of_earlier_version
        # Different factories or migrations can give different states after the same number of commands.
        digest = definition.digest(self.state) if is_migrated or not commands else ""
        folder = folder_of(revision, unique, self.declared if definition.has_code else None, definition.tag)
        self._own_folders = {each: count for each, count in self._own_folders.items() if count == commands}
        self._own_folders[folder] = commands
        return Saved(Snapshot(revision, commands, interval_for(len(data)), digest, folder), data)

    def adopt(self, snapshot: Snapshot) -> bool:
        """Note a snapshot that some process has saved. Return False if this copy may differ, and has to load it."""
        self.history.interval = snapshot.interval
        definition = self.definition
        if snapshot.folder in self._own_folders:
            return True
        if definition.stores_state or definition.is_foreign(tag_of(snapshot.folder)):
            return False
        if self.migration.is_of_earlier_version or self.history.has_run_key:
            return False
        return bool(self.history.commands) or snapshot.digest == definition.digest(self.state) != ""

    def install(self, data: bytes, state: object, commands: int) -> None:
        """Replace the state with a stored one. `state` was loaded from `data`, and nothing has used it."""
        self._replace(None, self.declared)
        self._data = data
        self._unused = state
        self.history.commands = commands
        self.migration.end()

    def _replace(self, state: object, declared: set[str]) -> None:
        self._state = state
        self._data = None
        self._unused = None
        self.declared = declared
        self._forget_copy()

    def _forget_copy(self) -> None:
        self._held_ids = None
        self._outline = None
        if self.definition.stores_state:
            clear_method_caches(self.kind, self.codec.classes)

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
            if snapshot.is_state or tag != self.definition.tag:
                declared = self.definition.complete(state, version, declared, is_migrated=False)
            self._replace(state, declared)
        self.migration.restart(version, snapshot, data)
        self.history.restart(snapshot, len(data))

    def migrate(self) -> None:
        """Bring the state up to date with the snapshot and the calls of an earlier version."""
        if (migrated := self.migration.run(self.history.commands)) is not None:
            self._replace(*migrated)

    # Reading

    def read(self, name: str, args: Arguments, named: Keywords) -> object:
        """Return the result of a read-only method, or the value of an attribute."""
        if self._outline is None and self.definition.stores_state:
            self._outline = Outline(self.state, self.kind.__module__, _ELEMENTS_MAX, self._find_default_dicts)
        try:
            return self.for_caller(self.definition.call(self.state, name, args, named), name, args)
        except Exception as error:
            detach_error(error)
            raise
        finally:
            # No other process would see a change, so later reads here must not see it either.
            outline = self._outline
            if outline is not None and outline.has_changed():
                if outline.undo():
                    clear_method_caches(
                        self.kind, self.codec.classes
                    )  # an entry may stand for an undone change
                elif self._data:
                    self._state = None
                    self._forget_copy()

    def _find_default_dicts(self) -> list[object]:
        """Return the mappings that may grow when they are read, however deep they are in the state."""
        kinds = {kind for kind in [*self.codec.classes] if hasattr(kind, "__missing__")} - {Counter}
        return [part for _, part in self._held().values() if type(part) in kinds] if kinds else []

    def for_caller(self, value: object, name: str, args: Arguments) -> object:
        """Return the result of a read as its caller gets it."""
        return for_caller(value, self.state, name, args, self._held if self.definition.stores_state else None)

    def _held(self) -> dict[int, tuple[int, object]]:
        if self._held_ids is None:
            self._held_ids = held_ids(self.state)
        return self._held_ids
