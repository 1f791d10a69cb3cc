"""The one door from the lower layers to `_dask`, whose adapter is registered here.

The adapter is called only for one of Dask's objects: an array, a data frame, a delayed object, a future or an active
progress bar. Dask's configuration applies to every request, so it is read here.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import weakref
from collections.abc import Callable, Hashable, Sequence
from numbers import Integral
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, Self, TypeVar

from coterie._base.borrowed import dask as borrowed_dask

if TYPE_CHECKING:
    from coterie._coterie import ArrayNode
    from coterie._distributed.graph import Engine
    from coterie.array._core.base import Array
    from coterie.array._core.context import ComputeContext
    from coterie.array._core.expressions import BlockFunction

_T = TypeVar("_T")
_Report = Callable[[int, int | None], None]


class SharedWork(Protocol):
    """The work that several parts of a computation need, when Dask runs some of them. It runs once."""

    def in_nodes(self, nodes: list[ArrayNode]) -> list[ArrayNode]:
        """Return expressions that take the blocks of shared functions from here."""

    def in_graph(self, collection: Any) -> Any:
        """Return the graph of one of Dask's collections, which takes the results of shared tasks from here."""

    def once(self, step: Hashable, compute: Callable[[], _T]) -> _T:
        """Return the result of a step that resolves an array."""

    def clear(self) -> None:
        """Drop all results."""


class Adapter(Protocol):
    """What arrays need in order to work with Dask's objects."""

    def admit(self, x: Any) -> Array:
        """Convert an array or a data frame."""

    def admit_argument(self, thing: Any) -> object:
        """Convert an argument for a user's function."""

    def prepare(self, nodes: Sequence[ArrayNode], engine: Engine | None) -> list[ArrayNode]:
        """Return expressions whose inputs belong to one new computation."""

    def shared_work(self, arrays: Sequence[Array], others: Sequence[Any], room: float) -> SharedWork | None:
        """Return what arrays, their inputs from Dask, and Dask's other collections share; None if nothing."""

    def layers_of(self, function: BlockFunction) -> list[Hashable]:
        """Return names for the tasks that a function needs."""

    def reads_array(self, array: Array) -> bool:
        """Whether an array needs the chunks of a Dask array."""

    def uses_client(self, array: Array) -> bool:
        """Whether the default client computes an input of an array."""

    def compute(self, context: ComputeContext, group: list[Any]) -> Sequence[object]:
        """Compute collections together."""

    def progress_bars(self) -> contextlib.AbstractContextManager[_Report]:
        """Run the active progress bars."""


class DaskInput:
    """A part of an expression that holds one of Dask's objects."""

    #: Programs without any instance need not search their expressions.
    instances: ClassVar[weakref.WeakSet[DaskInput]] = weakref.WeakSet()

    def __new__(cls, *_: object) -> Self:  # unlike `__init__`, this also runs for copies and pickles
        instance = super().__new__(cls)
        cls.instances.add(instance)
        return instance


_dask: Adapter


def register(adapter: Adapter) -> None:
    """Set the adapter for Dask."""
    global _dask  # noqa: PLW0603 - set once, when the package is imported
    _dask = adapter


def dask() -> Adapter:
    """Return the adapter for Dask."""
    return _dask


def is_needed_by(function: BlockFunction) -> bool:
    """Whether a function reads Dask's chunks, or has a delayed argument."""
    return isinstance(function, DaskInput) or bool(function.delayed)


def progress_bars() -> contextlib.AbstractContextManager[_Report | None]:
    """Run Dask's active progress bars. Provide a function that takes the percentage done, or None if there is no bar."""
    return _dask.progress_bars() if borrowed_dask.progress_bars() else contextlib.nullcontext()


def setting(name: str) -> Any:
    """Return a setting of Dask; None if it is not set, or if Dask is not installed."""
    _import_if_configured()
    config = sys.modules.get("dask.config")
    # The module may lack `get` while another thread is still importing it.
    return config.get(name, None) if config is not None and hasattr(config, "get") else None


def num_workers() -> int | None:
    """Return Dask's number of threads, if it is set."""
    count = setting("num_workers") or None
    if count is not None and (not isinstance(count, Integral) or count < 1):
        raise ValueError(f"Dask's setting num_workers must be a whole number, at least 1, not {count!r}")
    return None if count is None else int(count)


@functools.cache
def _import_if_configured() -> None:
    """Import Dask if environment variables or configuration files may hold its settings. The import is slow."""
    directories = "/etc/dask", f"{sys.prefix}/etc/dask", os.path.expanduser("~/.config/dask")  # noqa: PTH111 - unlike `Path.expanduser`, this never raises
    if any(name.startswith("DASK_") for name in os.environ) or any(map(os.path.isdir, directories)):
        with contextlib.suppress(ImportError):
            import dask  # noqa: F401 - the import reads the settings
