"""Arrays that the engine cannot represent: some lengths are not known yet, or the elements are objects.

An operation on such an array is kept as a call. When the array is computed, the lengths become known one after
the other, and the call is made with ordinary arrays, so one implementation serves both cases. The dtype, and
the lengths that do not depend on unknown ones, are found at once, by making the call with examples. These are
lazy, too, so nothing is computed or allocated.
"""

from __future__ import annotations

import collections
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

import numpy as np

from coterie._base.sizes import parse_bytes
from coterie._coterie import ArrayNode
from coterie.array import _chunks
from coterie.array._base import Array, from_node, new_array

_F = TypeVar("_F", bound=Callable[..., Any])

# For each function of NumPy's, the one of this package that implements it.
LIKE: dict[Any, Callable[..., Any]] = {}

# Lengths that stand for an unknown one. With 0, x[:10] shows that its length depends on that of x, and with 1,
# x[-9:9] does; functions that need elements accept the long ones; and an array of length 1 can be combined with one
# of any length.
_LENGTHS = (5040, 0, 1, 2520)


# ── Computing ────────────────────────────────────────────────────────────────────────────────────────────────────────


class Later:
    """The way to compute an array that the engine cannot represent."""

    def __init__(self, *inputs: Any) -> None:
        # Copies, so that later assignments to the caller's arrays do not change this one.
        self.inputs: Any = _each(Array.copy, inputs)
        self.needs = [array._deferred for array in arrays_in(self.inputs) if array._deferred is not None]
        # Operations with a rule for masks take masked arrays apart first. Any other one would lose the mask.
        if any(isinstance(one, Masked) for one in self.needs):
            raise refuse_mask()

    def step(self, run: Run) -> Any:
        """Return the array, which may be deferred in turn; `run` knows the arrays that this one needs."""
        raise NotImplementedError


class Run:
    """One computation. It finds out what deferred arrays are, and each of them only once.

    What is used several times is computed and kept until its last use, unless it is larger than everything that
    had to be in memory so far. Without that, each step would repeat the work of all steps before it.
    """

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        self._found: dict[Later, Any] = {}
        self._memory: dict[int, tuple[Array, np.ndarray[Any, Any]]] = {}
        self._uses: collections.Counter[Later] = collections.Counter()
        self._largest = 0
        limit = settings.get("memory_limit")
        self.limit: float = math.inf if limit is None else parse_bytes(limit)

    def expect(self, later: Later) -> None:
        """Count how often each array is used for this one."""
        # The inputs of a step count once, however often it is used: it runs only once.
        stack = [] if later in self._uses else [later]
        self._uses[later] += 1
        while stack:
            for one in stack.pop().needs:
                if one not in self._uses:
                    stack.append(one)
                self._uses[one] += 1

    def find(self, later: Later) -> Any:
        """Return a deferred array, or several, with all lengths known."""
        if later not in self._uses:
            self.expect(later)
        steps: dict[Later, Any] = {}
        stack = [later]  # instead of recursion, as an expression may have thousands of steps
        while stack:
            top = stack[-1]
            if top in self._found:
                stack.pop()
                continue
            missing = [one for one in top.needs if one not in self._found]
            if missing:
                stack += missing
                continue
            # A step may return another deferred array. It then stays on the stack until that one is found,
            # and must not run a second time.
            if top not in steps:
                steps[top] = top.step(self)
            found = steps[top]
            if isinstance(found, Array) and found._deferred is not None and found._deferred is not top:
                if found._deferred not in self._found:
                    self.expect(found._deferred)
                    stack.append(found._deferred)
                    continue
                found = self._found[found._deferred]
            elif isinstance(found, Array) and self._uses[top] > 1 and found.size <= self._largest:
                found = _kept(self, self.compute(found), found.chunks)
            self._found[top] = found
            for one in top.needs:
                self._forget(one)
        return self._found[later]

    def _forget(self, later: Later) -> None:
        self._uses[later] -= 1
        if not self._uses[later]:
            # This was the last use, so a long chain of steps holds only the arrays that are still needed.
            self._memory.pop(id(self._found.pop(later)), None)

    def known(self, things: Any) -> Any:
        """Replace the arrays among arguments by arrays whose lengths are known."""
        return _each(self._known, things)

    def _known(self, array: Array) -> Array:
        if array._deferred is None:
            return array
        found = cast("Array", self._found[array._deferred])
        # What was built on a wrong length, such as a division by len(x), would be wrong, too.
        if array.ndim == found.ndim and any(
            length != real and not math.isnan(length)
            for length, real in zip(array.shape, found.shape, strict=True)
        ):
            raise ValueError(
                f"an array turned out to have the shape {found.shape}, not {array.shape}; if it is from bincount(), "
                "minlength= has to be greater than each element, or left out"
            )
        return found

    def keep(self, array: Array, elements: np.ndarray[Any, Any]) -> Array:
        """Remember the elements of an array, which need not be computed again."""
        # Arrays cannot be hashed. The entry holds the array, so that no other object gets its id.
        self._memory[id(array)] = array, elements
        self._largest = max(self._largest, elements.size)
        return array

    def take(self, array: Array) -> Any:
        """Return the elements of an array, for the caller to keep; if they are not computed yet, the array.

        So it is with a memory limit, too: the engine copies the elements, or refuses to.
        """
        if id(array) not in self._memory or (self.limit < math.inf and not array.dtype.hasobject):
            return array
        elements = self._memory[id(array)][1]
        # The same array may be asked for twice, and two results must not share their memory.
        self.keep(array, elements.copy())
        return elements

    def compute(self, things: Any) -> Any:
        """Compute the arrays among arguments, whose lengths are known."""
        from coterie.array._running import compute, inside  # noqa: PLC0415 - which computes this

        arrays = {id(one): one for one in arrays_in(things)}
        # They are computed together, so that inputs which they share are read once.
        missing = {key: one for key, one in arrays.items() if key not in self._memory}
        with inside(spills=True):
            found = dict(zip(missing, compute(*missing.values(), **self._settings), strict=True))
        return _each(lambda one: found[id(one)] if id(one) in found else self._memory[id(one)][1], things)


class Objects(Later):
    """Python objects in memory, with which only NumPy can compute."""

    def __init__(self, elements: np.ndarray[Any, Any], chunks: _chunks.Chunks) -> None:
        super().__init__()
        self._elements, self._chunks = elements, chunks

    def step(self, run: Run) -> Array:
        # A copy, as results belong to the caller.
        return run.keep(new_array(None, self._chunks, self._elements.dtype, self), self._elements.copy())


class Postponed(Later):
    """A call of a function on chunked arrays, made when their lengths are known.

    With `values`, the function gets one more argument: these values, with the arrays among them computed.
    """

    def __init__(
        self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any], values: Any = None
    ) -> None:
        super().__init__(tuple(args), kwargs, values)
        self._function = function

    def step(self, run: Run) -> Any:
        args, kwargs, values = run.known(self.inputs)
        if values is not None:
            args = (*args, run.compute(values))
        return self._function(*args, **kwargs)


class Deferred(Later):
    """A call of a function on whole NumPy arrays."""

    def __init__(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        super().__init__(tuple(args), kwargs)
        self._function = function

    def step(self, run: Run) -> Any:
        args, kwargs = run.compute(run.known(self.inputs))
        with np.errstate(all="ignore"):  # the engine's own loops do not warn either
            found = self._function(*args, **kwargs)
        if isinstance(found, (tuple, list)):
            return [_kept(run, one) for one in found]
        return _kept(run, found)


class Part(Later):
    """One of the arrays that a deferred call returns."""

    def __init__(self, call: Later, place: int) -> None:
        super().__init__()
        self.needs = [call]
        self._place = place

    def step(self, run: Run) -> Any:
        found = run.find(self.needs[0])[self._place]
        return found if isinstance(found, Array) else _kept(run, found)


class Filtered(Later):
    """The elements that a mask selects along the first axis of an array; the engine knows both."""

    def __init__(self, values: Array, mask: Array) -> None:
        super().__init__(values, mask)
        self.values, self.mask = self.inputs

    def step(self, run: Run) -> Array:
        from coterie.array import _calls  # noqa: PLC0415 - which needs this module

        values, mask = run.known(self.inputs)
        # The mask comes first, so that only the selected elements are computed.
        flags = run.compute(mask)
        # A chunk is as long as the number of elements that the mask selects from it.
        cuts = itertools.pairwise(_chunks.cuts(mask.chunks[0]))
        counts = tuple(int(np.count_nonzero(flags[start:end])) for start, end in cuts)
        # The places of many elements would take much memory.
        is_many = sum(counts) > _calls.PIECE and values.size and values._deferred is None
        found = _selected(values, flags) if is_many else values[np.flatnonzero(flags)]
        return _kept(run, run.compute(found), (counts, *values.chunks[1:]))


def _selected(values: Array, flags: np.ndarray[Any, Any]) -> Array:
    """Return the rows of an array whose flags are set, which are picked piece by piece."""
    from coterie.array import _calls  # noqa: PLC0415 - which needs this module

    rows = max(_calls.PIECE * len(values) // values.size, 1)
    # Pieces from which nothing is selected are never computed.
    pieces = [(a, b) for a, b in itertools.pairwise(node(values).cuts(0, rows)) if flags[a:b].any()]
    cuts = [_chunks.cuts(tuple(int(np.count_nonzero(flags[a:b])) for a, b in pieces))]
    cuts += [[0, length] for length in values.shape[1:]]
    mask = from_node(ArrayNode.memory(flags), [flags.shape], flags.dtype)
    inputs = [(array, [(0, pieces), *[None] * (array.ndim - 1)]) for array in (values, mask)]
    return _calls.on_blocks(
        lambda _block, _region, both: both[0][both[1]], "x[mask]", inputs, cuts, values.dtype
    )


# The fields of a record that stands for an element of a masked array, as functions on chunks return them.
MASKED = ("_data", "_mask")


class Masked(Later):
    """An array with a mask: the engine computes the elements, and for each whether it is masked."""

    def __init__(self, data: Array, mask: Array, fill_value: Any = None) -> None:
        super().__init__(data, mask)
        self.data, self.mask = self.inputs
        self.fill_value = fill_value

    def step(self, run: Run) -> Array:
        data, mask = run.known(self.inputs)
        # Run.find() knows that an array is finished by its being deferred to the very step that returned it.
        return promise(Masked(data, mask, self.fill_value) if self.needs else self, data.chunks, data.dtype)

    def joined(self, data: Any, mask: Any) -> Any:
        """Return the masked array of NumPy's for computed elements and their masks; of one element, that or `masked`."""
        return np.ma.MaskedArray(data, mask, fill_value=self.fill_value)[() if np.ndim(data) == 0 else ...]


def is_masked(thing: Any) -> bool:
    """Whether this is a chunked array with a mask."""
    return isinstance(thing, Array) and isinstance(thing._deferred, Masked)


def with_mask(dtype: Any) -> np.dtype[Any]:
    """Return the dtype of records that have an element and its mask."""
    return np.dtype([(MASKED[0], dtype), (MASKED[1], bool)])


def refuse_mask(function: Any = None) -> TypeError:
    """Return the error for a function that would ignore a mask."""
    name = getattr(function, "__name__", "_")
    return TypeError(
        f"{'this operation' if name.startswith('_') else f'{name}()'} does not support masked arrays; replace the masked "
        "elements by da.ma.filled(x, value), or leave them out: da.ma.getdata(x)[~da.ma.getmaskarray(x)]"
    )


def _kept(run: Run, found: Any, chunks: Any = -1) -> Array:
    from coterie.array._creation import from_array  # noqa: PLC0415 - which needs this module

    elements = np.asarray(found)
    if not isinstance(found, (np.ndarray, np.generic)):  # an element of an array of objects, whatever it is
        elements = np.empty((), object)
        elements[()] = found
    return run.keep(from_array(elements, chunks), elements)


def settle(arrays: Sequence[Array], settings: dict[str, Any]) -> Sequence[Any]:
    """Replace deferred arrays by their elements, or by arrays that the engine can compute.

    `settings` are those of :func:`coterie.array.compute`.
    """
    laters = [array._deferred for array in arrays]
    if not any(laters):
        return arrays
    run = Run(settings)
    # All uses are counted before the first array is found, or what two of them share would be dropped too
    # soon.
    for later in laters:
        if later is not None:
            run.expect(later)
    found = [array if later is None else run.find(later) for array, later in zip(arrays, laters, strict=True)]
    return [run.take(one) if isinstance(one, Array) else one for one in found]


# ── Building ─────────────────────────────────────────────────────────────────────────────────────────────────────────


def _each(change: Callable[[Array], Any], thing: Any) -> Any:
    """Replace the arrays among arguments by `change(array)`, in nested lists, tuples and dicts, too."""
    if isinstance(thing, Array):
        return change(thing)
    # Subclasses are left alone, since their constructors may take other arguments.
    if type(thing) in (list, tuple):
        return type(thing)(_each(change, one) for one in thing)
    if isinstance(thing, tuple) and hasattr(thing, "_make"):  # a named tuple
        return thing._make(_each(change, one) for one in thing)
    if type(thing) is dict:
        return {name: _each(change, one) for name, one in thing.items()}
    return thing


def arrays_in(things: Any) -> list[Array]:
    """Return the arrays among arguments."""
    found: list[Array] = []
    _each(found.append, things)
    return found


def is_deferred(thing: Any) -> bool:
    """Whether this array, or any in nested lists, tuples and dicts, is one that the engine cannot represent."""
    arrays = [thing] if isinstance(thing, Array) else arrays_in(thing)
    return any(array._deferred is not None for array in arrays)


def defer(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Return what a NumPy function returns for arrays of which some are deferred.

    The call is made when the lengths are known: of this package's version of the function or, if there are
    objects among the elements, of NumPy's on whole arrays.
    """
    if any(map(is_masked, arrays_in([args, kwargs]))):
        from coterie.array import _masked as masked  # noqa: PLC0415 - which needs this module

        return masked.call(function, args, kwargs)
    own = counterpart(function) or function
    objects = [array.dtype for array in arrays_in([args, kwargs]) if array.dtype.hasobject]
    if not objects:
        return describe(Postponed(own, args, kwargs), own, args, kwargs)
    typed = _of_ones(function, args, kwargs, objects[0])
    return describe(Deferred(function, args, kwargs), own, args, kwargs, typed)


def counterpart(function: Any) -> Callable[..., Any] | None:
    """Return the function of this package that implements one of NumPy's, if there is one."""
    if function in LIKE or isinstance(function, np.ufunc):
        return LIKE.get(function)
    import coterie.array as package  # noqa: PLC0415 - which imports this module

    name = getattr(function, "__name__", "")
    # The name alone is not enough: np.linalg.trace, for example, means something else than np.trace.
    if name not in package.__all__ or getattr(np, name, None) is not function:
        return None
    own: Callable[..., Any] = getattr(package, name)
    # Released versions compute np.sort(x) and others of the array API standard at once, as dask does: programs rely on it.
    return None if own.__module__.endswith("._standard") else own


def describe(
    later: Later, function: Callable[..., Any], args: Any, kwargs: dict[str, Any], typed: Any = None
) -> Any:
    """Return a deferred array, or several, with the dtype and the known lengths of what a function returns.

    The function is called with examples of its arguments. If NumPy has to compute, `typed` has the dtypes, and
    the examples are arrays of integers.
    """
    arrays = arrays_in([args, kwargs])
    # An unknown length may have to match a known one of another argument, so these are tried last.
    others = {length for array in arrays for length in array.shape if not math.isnan(length)}
    examples: list[Any] = []
    for length in (*_LENGTHS, *sorted(others)):
        change = functools.partial(_example, length=length, is_object=typed is not None)
        given, named = _each(change, [args, kwargs])
        try:
            examples.append(function(*given, **named))
        # An AxisError is a ValueError and an IndexError, too, but no other length would mend it.
        except np.exceptions.AxisError:
            raise
        except (ValueError, IndexError, ZeroDivisionError):
            continue
        if len(examples) == 3:
            return _promised(examples, later, typed)
    # Whether the call is possible depends on the very lengths, so they are needed now.
    return _promised(examples, later, typed) if examples else Run({}).find(later)


def _example(array: Array, length: int, is_object: bool) -> Array:
    """Return a lazy array like another one, with `length` elements along axes of unknown length."""
    if array._deferred is None and not is_object:
        return array
    # The engine cannot hold objects. Integers give the same shapes, and `typed` has the dtypes.
    dtype = np.dtype(int) if is_object and array.dtype.kind not in "biuf" else array.dtype
    # The number of chunks stays, as that of the result follows from it.
    chunks = [
        (length, *(0,) * (len(parts) - 1)) if math.isnan(sum(parts)) else parts for parts in array.chunks
    ]
    element = ArrayNode.memory(np.zeros((), dtype))
    return from_node(element.broadcast([sum(parts) for parts in chunks]), chunks, dtype)


def _of_ones(function: Callable[..., Any], args: Any, kwargs: Any, dtype: np.dtype[Any]) -> Any:
    """Return what a function returns for small arrays of ones, to find its dtype if there are objects."""
    args, kwargs = _each(lambda array: np.ones((3,) * array.ndim, array.dtype), [args, kwargs])
    try:
        with np.errstate(all="ignore"):
            return function(*args, **kwargs)
    except Exception:  # noqa: BLE001 - objects may raise anything when they meet the number 1
        return np.empty(0, dtype)


def _promised(examples: list[Any], later: Later, typed: Any) -> Any:
    """Return a deferred array, or several, with everything that the examples have in common."""
    first = examples[0]
    if isinstance(first, (tuple, list)):
        several = isinstance(typed, (tuple, list))
        return (list if isinstance(first, list) else tuple)(
            _promised(
                [one[place] for one in examples], Part(later, place), typed[place] if several else typed
            )
            for place in range(len(first))
        )
    if first is None:
        return None
    # Some functions return fewer axes for short arrays.
    alike = [one for one in examples if np.ndim(one) == np.ndim(first)]
    # A length counts as known only if at least two examples have succeeded, and all agree on it.
    divided = [one.chunks if isinstance(one, Array) else [(n,) for n in np.shape(one)] for one in alike]
    chunks = [
        parts
        if divided[1:] and all(sum(parts) == sum(one[axis]) for one in divided[1:])
        else (np.nan,) * min(len(one[axis]) for one in divided)
        for axis, parts in enumerate(divided[0])
    ]
    # What NumPy returns for objects may be an object of any class.
    dtype = first.dtype if typed is None else getattr(typed, "dtype", np.dtype(object))
    return promise(later, chunks, dtype)


def promise(later: Later, chunks: Sequence[tuple[Any, ...]], dtype: Any) -> Array:
    """Return a deferred array; unknown lengths are nan."""
    return new_array(None, tuple(chunks), np.dtype(dtype), later)


def before_mask(function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Apply an elementwise function before the mask that all of its arrays have; return None if they differ.

    So a reduction of the result needs no copy of the selected elements.
    """
    arrays = arrays_in([args, kwargs])
    if any(map(is_masked, arrays)):
        from coterie.array import _masked as masked  # noqa: PLC0415 - which needs this module

        return masked.apply(function, args, kwargs)
    # A NumPy array or a list has elements for the selected places, and would not fit the array before the
    # mask.
    filtered = [array._deferred for array in arrays if isinstance(array._deferred, Filtered)]
    if not filtered or any(isinstance(one, (np.ndarray, list, tuple)) for one in args):
        return None
    mask, ndim = filtered[0].mask, filtered[0].values.ndim
    for array in arrays:
        if isinstance(array._deferred, Filtered):
            if array.ndim != ndim or not is_same(array._deferred.mask, mask):
                return None
        elif array._deferred is not None or array.ndim >= ndim:
            return None  # it may have elements of its own along the masked axis
    args, kwargs = _each(
        lambda one: one._deferred.values if isinstance(one._deferred, Filtered) else one, [list(args), kwargs]
    )
    found = function(*args, **kwargs)
    if is_deferred(found):
        return None
    return _masked(found, mask, next(array for array in arrays if array.ndim == ndim).chunks[0])


def _masked(values: Any, mask: Array, lengths: tuple[Any, ...]) -> Any:
    if isinstance(values, tuple):
        return tuple(_masked(one, mask, lengths) for one in values)
    return promise(Filtered(values, mask), (lengths, *values.chunks[1:]), values.dtype)


def is_same(one: Array, other: Array) -> bool:
    """Whether two arrays were built in the same way from the same inputs."""
    if one._node is None or other._node is None:
        return one._deferred is other._deferred
    return one._node.is_same(other._node)


def like(numpy_function: Any, elementwise: bool = False) -> Callable[[_F], _F]:
    """Register a function as the implementation of one of NumPy's, so that `np.name(x)` calls it.

    If the engine cannot represent an argument, the call is deferred.
    """

    def decorate(function: _F) -> _F:
        @functools.wraps(function)
        def either(*args: Any, **kwargs: Any) -> Any:
            if not is_deferred([args, kwargs]):
                return function(*args, **kwargs)
            found = before_mask(either, args, kwargs) if elementwise else None
            return defer(numpy_function, *args, **kwargs) if found is None else found

        LIKE[numpy_function] = either
        return cast("_F", either)

    return decorate


def node(array: Array) -> ArrayNode:
    """Return the engine's expression for an array; raise an error if there is none."""
    if array._node is not None:
        return array._node
    if is_masked(array):
        raise refuse_mask()
    array._known()
    if array.dtype.hasobject:
        raise ValueError("this operation does not support arrays of objects; convert them by astype()")
    from coterie.array import _calls  # noqa: PLC0415 - which needs this module

    # Only the lengths of its inputs are unknown, so it is a computation of its own within this one.
    return node(_calls.whole(array.copy().compute, "compute", [], array.chunks, array.dtype))


def from_objects(array: np.ndarray[Any, Any], chunks: _chunks.Chunks) -> Array:
    """Create a chunked array of objects, which only NumPy can compute with."""
    return promise(Objects(array, chunks), chunks, array.dtype)
