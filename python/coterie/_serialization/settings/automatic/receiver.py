"""Applies the settings that were found automatically, and warns of each doubt about them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

from coterie._base.inspection.objects import read_namespace
from coterie._serialization import introspection
from coterie._serialization.settings.automatic import cached_properties
from coterie._serialization.settings.automatic.assignments import Dotted
from coterie._serialization.settings.automatic.module_merges import AutomaticMerge
from coterie._serialization.settings.descriptions import (
    Describer,
    Description,
    Scope,
    list_cached,
    read_parts,
)
from coterie._serialization.settings.merging import ModuleMerge, ObjectPairs, Path
from coterie._serialization.settings.receiver import ADVICE, Paths, Receiver
from coterie._serialization.settings.snapshots import Snapshot

# How far below a module's globals caches are looked for.
_CACHE_DEPTH = 3


class AutomaticReceiver(Receiver):
    """The settings of one worker, which keeps what seems to be its own state."""

    def __init__(self, snapshot: Snapshot, remedy: str) -> None:
        super().__init__(snapshot, remedy)
        # The flags of the set-ups that the program has run, and that this process must run itself.
        self._flags: set[Dotted] = set()
        self._caches = _Caches(snapshot.scope)
        self._note_failure(snapshot)
        self._watcher.watch_cached(snapshot.analysis.cached)

    def update(self, snapshot: Snapshot) -> None:
        self._note_failure(snapshot)
        analysis = self._snapshot.analysis._replace(cached=snapshot.analysis.cached)
        if snapshot != self._snapshot._replace(analysis=analysis):  # new digests alone must apply nothing
            super().update(snapshot)
        self._watcher.watch_cached(snapshot.analysis.cached)

    def is_bound(self) -> bool:
        self._is_bound = self._is_bound or (self._is_initialized and self._caches.are_filled())
        return self._is_bound

    def _note_failure(self, snapshot: Snapshot) -> None:
        if snapshot.analysis.failure:
            self._problems[""] = (
                f"Workers get none of the program's globals, because their analysis has failed ({snapshot.analysis.failure}). {self._remedy}"
            )

    def _check_calls(self) -> None:
        if self._executing:  # another thread's import may have made the changes
            return
        changed = self._watcher.take_changed()
        if self._is_initialized:
            self._add_notices(
                changed, "Workers get a copy of {} from the program, but their calls change it too."
            )
        self._add_notices(
            self._watcher.find_different(),
            "Each worker creates its own {}, which differs from the program's.",
        )
        for path in cached_properties.find_different(self._watcher.cached):
            name = f"{{}}.{path[-1]}" if len(path) == 3 else f"{path[-1]} in {{}}"
            template = f"Each worker computes its own {name}, which differs from the program's."
            self._add_notices([path], template, ADVICE.replace("module.NAME", f"{path[0]}.{path[1]}"))

    def _add_notices(self, paths: Iterable[Path], template: str, advice: str = ADVICE) -> None:
        notices = {f"{template.format(f'{path[0]}.{path[1]}')} {advice}" for path in paths}
        self._notices += sorted(notices - self._reported)
        self._reported |= notices

    def _watch_caches(self, modules: Iterable[object]) -> None:
        self._caches.add_modules(modules)

    def _create_merge(self, object_pairs: ObjectPairs, module: str, kept: set[Path]) -> AutomaticMerge:
        return AutomaticMerge(object_pairs, module, self._snapshot, kept, self._withheld)

    def _commit(self, module: str, merge: ModuleMerge) -> None:
        super()._commit(module, merge)
        merge = cast("AutomaticMerge", merge)
        self._watcher.lazy_values |= {(module, *path): each for path, each in merge.lazy_values.items()}
        self._add_notices(
            [(module, *path) for path in set(merge.unclear).intersection(merge.changes)],
            "Workers get a copy of {} from the program, but it may be state that each process needs for itself.",
        )
        self._add_notices(
            [(module, *path) for path in set(merge.ignored).difference(merge.changes)],
            "Workers keep their own {}, which each import computes anew, but the program may have assigned it.",
        )
        self._add_notices(
            [(module, *path) for path in merge.reconfigured],
            "Workers keep their own {}, which cannot be copied, and whose attributes differ from the program's.",
        )

    def _find_earlier(self, module: str) -> Description | None:
        return self._applied.get(module)

    def _find_kept(self, names: list[str], describer: Describer) -> tuple[Paths, Paths]:
        setups = self._snapshot.analysis.setups
        if not setups:
            return {}, {}
        merges = {
            name: cast("AutomaticMerge", each)
            for name, each in self._plan_merges(names, {}, describer)
            if each.changes or each.obstacles
        }
        kept: Paths = {name: set() for name in merges}
        disputed: Paths = {name: set() for name in merges}
        for setup in setups if merges else ():
            has_run = any(each.select(each.changes + each.obstacles, setup.flags) for each in merges.values())
            has_run = has_run or any(map(self._is_set_elsewhere, setup.flags))
            if has_run and (
                setup.has_effects
                or any(each.select(each.obstacles, setup.writes) for each in merges.values())
            ):
                self._flags |= setup.flags
            if setup.flags <= self._flags:
                for name, merge in merges.items():
                    kept[name].update(merge.select(merge.changes + merge.obstacles, setup.writes).values())
                    disputed[name].update(merge.find_disputed(setup))
        return kept, disputed

    def _is_set_elsewhere(self, flag: Dotted) -> bool:
        """Return whether the program has set a global of a module that this process has not imported yet."""
        name = ".".join(flag[:-1])
        if name not in self._snapshot.modules or self._is_imported(name):
            return False
        value = (self._snapshot.modules[name].parts or {}).get(flag[-1])
        return value is not None and not value.address and not value.is_blank()


class _Caches:
    """The dicts, cached functions and cached properties of a worker's modules, and the variables that have no value yet."""

    def __init__(self, scope: Scope) -> None:
        self._describer = Describer(scope)
        self._caches: dict[int, Any] = {}
        # The namespaces of the variables that a call may create at their first use, by address and name.
        self._blanks: dict[tuple[int, str], Any] = {}
        self._sizes: list[int] = []

    def add_modules(self, modules: Iterable[object]) -> None:
        """Watch the caches of these modules too, and note the sizes of all."""
        owners = list(modules)
        for _ in range(_CACHE_DEPTH):
            for owner in owners:
                self._add_blanks(owner, read_namespace(owner))
            values = {id(each): each for owner in owners for each in read_parts(owner).values()}
            owners = []
            for address, value in values.items():
                kind: Any = type(value)
                if kind is introspection.Cached or issubclass(kind, dict):
                    self._caches[address] = value
                    if kind is dict and self._describer.has_parts(value):
                        self._add_blanks(value, value)
                    continue
                if list_cached(kind):
                    self._caches[address] = read_namespace(value)
                if self._describer.has_parts(value):
                    owners.append(value)
        self._sizes = self._measure()

    def _add_blanks(self, owner: object, namespace: Any) -> None:
        for name, value in namespace.copy().items():
            is_blank = value is None or value is False or type(value) is object
            if is_blank and not str(name).startswith("__"):
                self._blanks[id(owner), name] = namespace

    def are_filled(self) -> bool:
        """Return whether a size or a blank variable has changed since `add_modules`."""
        return self._measure() != self._sizes

    def _measure(self) -> list[int]:
        sizes = [
            dict.__len__(each) if issubclass(type(each), dict) else each.cache_info().misses
            for each in list(self._caches.values())
        ]
        return sizes + [id(namespace.get(name)) for (_, name), namespace in self._blanks.copy().items()]
