"""What a program says about a shared object: its class, its initial state and its version."""

from __future__ import annotations

import array
import functools
import inspect
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from typing import Any, Final

from coterie._cluster.recipes.counters import Tally
from coterie._cluster.recipes.objects.attributes import (
    add_attributes,
    attributes_of,
    plain_attributes,
    private_attributes,
)
from coterie._cluster.recipes.objects.fingerprints import fingerprint_of
from coterie._cluster.recipes.objects.identities import find_loss
from coterie._cluster.recipes.objects.methods import (
    Arguments,
    Keywords,
    class_attribute,
    is_method,
    pop_least,
)
from coterie._cluster.recipes.objects.records import STATE
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie._cluster.recipes.pickling.pickles import digest_of
from coterie.exceptions import ConfigError, StoppedError

# The classes whose calls are stored. Their methods have the same effect in all processes, and in all releases.
_BUILT_IN: Final = frozenset(
    {Counter, OrderedDict, Tally, array.array, bytearray, defaultdict, deque, dict, list, set}
)


class Definition:
    """The code that this process has for a shared object. It never changes."""

    def __init__(self, name: str, factory: Callable[[], Any], initial: object, version: int) -> None:
        self.name = name
        self.factory = factory
        self.version = version
        self.kind: type = type(initial)
        if self.kind in (*IMMUTABLE, tuple, frozenset):
            raise ConfigError(
                f"{name!r} would be of the type {self.kind.__name__}, which cannot change: share a dict or a class of your own"
            )
        #: Whether only the caller runs a method, and stores the new state. Otherwise the call is stored.
        self.stores_state = self.kind not in _BUILT_IN
        #: The tag of such a state.
        self.state_tag = f"{self.version}.{STATE}"
        self._attributes = [*attributes_of(initial)]
        self._private_attributes = [*private_attributes(initial)]
        self._attribute_kinds = [*map(type, plain_attributes(initial).values())]

    @functools.cached_property
    def tag(self) -> str:
        """Identifies the version and the code that this process runs. It is stored with each call and its snapshots."""
        return f"{self.version}.{fingerprint_of(self.kind, self._attribute_kinds)}"

    @property
    def is_built_in(self) -> bool:
        """Whether the class has none of the program's code."""
        return self.tag.endswith(".")

    @property
    def has_code(self) -> bool:
        """False for a built-in class without a version, which behaves the same in all releases of a program."""
        return self.tag != "0."

    def is_foreign(self, tag: str) -> bool:
        """Return whether a call or snapshot with this tag came from different code.

        If the tag is empty, only the version is compared.
        """
        return tag != self.tag if tag else self.version > 0

    def call(self, state: Any, name: str, args: Arguments, named: Keywords) -> object:
        """Call a method of a state, or return one of its attributes."""
        is_set_pop = name == "pop" and class_attribute(self.kind, name) is set.pop
        if is_set_pop and state and not (args or named):
            return pop_least(state, self.kind.__module__)
        member = getattr(state, name)
        return member(*args, **named) if callable(member) and is_method(self.kind, name) else member

    def complete(self, state: object, version: int, declared: set[str], *, is_migrated: bool) -> set[str]:
        """Add this code's new attributes to a state stored by different code. Return all declared attribute names."""
        if type(state) is not self.kind:
            raise StoppedError(
                f"{self.name!r} would be a {type(state).__name__}, and not a {self.kind.__name__}"
            )
        stored = attributes_of(state)
        initial = self._attributes
        added = [name for name in initial if name not in stored and name not in declared]
        removed = sorted(declared - {*initial})
        # The unpickler fills in a pydantic model's new private attributes, so `added` does not include them.
        private = self._private_attributes if private_attributes(state).keys() & removed else []
        new = added or [name for name in private if name not in declared]
        kind: type = self.kind
        leftovers = [name for name in removed if name in stored]
        methods = [name for name in leftovers if inspect.isfunction(class_attribute(kind, name))]
        # Fail here. Otherwise a renamed attribute would be reset to its initial value, or a stored attribute
        # would hide a method of the same name.
        if (new and removed and not is_migrated) or methods:
            instead = f"the methods {methods}" if methods else new
            raise StoppedError(
                f"{self.name!r} is stored with the attributes {removed}, and this {self.kind.__name__} has {instead} instead: open it with version={max(version + 1, self.version)} and a migrate function"
            )
        if added:
            self._check_additions(fresh := self.factory(), added)
            add_attributes(state, fresh, added)
        return set(initial) if is_migrated else declared | {*initial}

    def _check_additions(self, fresh: object, added: list[str]) -> None:
        """Refuse what the new attributes would lose in the store. The others are stored already."""
        others = {name: value for name, value in attributes_of(fresh).items() if name not in added}
        if (loss := find_loss(fresh, self.kind)) and loss != find_loss(others, self.kind):
            raise StoppedError(
                f"{self.name!r} is intact, but cannot get the attributes {added}, because {loss}"
            )

    def digest(self, state: object) -> str:
        """Return a digest that is the same for equal states in all processes; "" for a state that contains itself."""
        return digest_of(state, self.kind.__module__)
