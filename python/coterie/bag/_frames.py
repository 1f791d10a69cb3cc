"""The result of `Bag.to_dataframe`: an item that can go on as a Dask data frame."""

from __future__ import annotations

import contextlib
import functools
import itertools
import operator
from collections.abc import Callable, Sequence
from typing import Any, cast

from coterie.bag import _elements as each
from coterie.bag._delayed import computed
from coterie.bag._lazy import Item, Lazy, delayed_items, expressions_of
from coterie.bag._running import persisted_engine
from coterie.bag._tasks import Call, Expression, Part, call

# The number of elements from which the columns and their types are inferred.
_SAMPLE = 100
# Dask would take an object with one of these attributes for its own, and `dask.compute` would give another index.
_RESERVED = frozenset({"dask", "expr", "key"})
# The attributes that a `LazyFrame` itself stores.
_FIELDS = frozenset({"_expressions", "_frame"})


class LazyFrame(Item):
    """The result of `Bag.to_dataframe`: an item whose value is a pandas DataFrame.

    With ``dask[dataframe]`` installed, it also has the columns and methods of a Dask data frame with the same rows.

    Notes
    -----
    ``frame.copy()`` is a plain Dask data frame. Use it for Dask's `apply` and `to_delayed`, for operators other
    than ``==`` and ``!=``, and for functions such as ``dd.concat``.

    Dask computes the results of a data frame's methods, and their index starts at 0 in each partition. So does the
    index of ``frame.compute()`` after you assign or delete a column. If you compute such results together with
    ``frame``, the bag's steps run twice, unless you pass ``frame.copy()`` in its place.

    Without `meta`, the first 100 elements are computed once more to find the columns and their types.

    Examples
    --------
    >>> from coterie import bag
    >>> frame = bag.from_sequence([{"size": 3}, {"size": 4}]).to_dataframe()
    >>> frame.compute()["size"].tolist()
    [3, 4]
    """

    # Without this, Python would iterate by calling `__getitem__` with numbers.
    __iter__ = None
    # Without these, the operators of pandas and NumPy would take the frame for a scalar.
    __pandas_priority__ = 5000
    __array_ufunc__ = None

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name in _RESERVED:
            raise AttributeError(
                f"the result of to_dataframe() has no attribute {name!r}: its copy() is a Dask data frame, and its "
                "compute() is a pandas DataFrame"
            )
        frame = self._dask_frame(AttributeError)
        attribute = getattr(frame, name)
        if name in ("index", "columns"):
            # Keep the object, because the program may assign to its name.
            return (
                vars(self)
                .setdefault("_axes", {})
                .setdefault(name, (attribute.copy(), _names_of(attribute)))[0]
            )
        if getattr(attribute, "__self__", None) is not frame:
            return attribute
        return functools.wraps(attribute)(functools.partial(self._call, name))

    def __setattr__(self, name: str, value: object) -> None:
        if name in _FIELDS or name.startswith("__"):
            super().__setattr__(name, value)
        elif name in ("columns", "index", "divisions"):
            self._call("__setattr__", name, value)
        elif name in self._column_names():
            self[name] = value
        elif hasattr(type(value), "__dask_graph__") and not name.startswith("_"):
            raise AttributeError(f"the frame has no column {name!r}: to add one, use frame[{name!r}] = ...")
        else:
            super().__setattr__(name, value)

    def __eq__(self, other: object) -> Any:
        return self._compare("__eq__", other)

    def __ne__(self, other: object) -> Any:
        return self._compare("__ne__", other)

    __hash__ = Item.__hash__

    def __getitem__(self, key: object) -> Any:
        return self._call("__getitem__", key)

    def __setitem__(self, key: object, value: object) -> None:
        self._call("__setitem__", key, value)

    def __delitem__(self, key: object) -> None:
        self._call("__delitem__", key)

    def __len__(self) -> int:
        return len(self._dask_frame(TypeError))

    def __contains__(self, column: object) -> bool:
        return column in self._dask_frame(TypeError).columns

    def __getstate__(self) -> dict[str, object]:
        self._apply_axis_names()
        return {name: value for name, value in vars(self).items() if name not in ("_axes", "_frame")}

    @property
    def _expressions(self) -> tuple[Expression, ...]:
        self._apply_axis_names()
        return cast("tuple[Expression, ...]", vars(self)["_expressions"])

    @_expressions.setter
    def _expressions(self, expressions: tuple[Expression, ...]) -> None:
        vars(self)["_expressions"] = expressions
        # Dask's keys for the old value must not be used again, nor its axes.
        vars(self).pop("_name", None)
        vars(self).pop("_axes", None)

    @property
    def _name(self) -> str:
        self._apply_axis_names()
        return super()._name

    def _apply_axis_names(self) -> None:
        """Apply assignments such as ``frame.index.name = "day"``, which Dask makes only to a temporary object."""
        axes = vars(self).get("_axes", {})
        names = {
            axis: _names_of(labels) for axis, (labels, before) in axes.items() if _names_of(labels) != before
        }
        if names:
            axes.clear()
            renamed = self._dask_frame(TypeError).map_partitions(
                operator.methodcaller("rename_axis", **names)
            )
            self._expressions = (call(computed, renamed),)

    def __dask_postpersist__(self) -> tuple[Callable[..., Lazy], tuple[Lazy]]:
        rebuild, args = super().__dask_postpersist__()
        return lambda *given, **named: LazyFrame(*expressions_of(rebuild(*given, **named))), args

    def _call(self, method: str, /, *args: object, **kwargs: object) -> Any:
        """Call a method of the Dask data frame. If it changes the frame, `compute` returns the changed one."""
        original = self._dask_frame(TypeError)
        frame = original.copy()
        keywords = {name: _for_dask(value) for name, value in kwargs.items()}
        result = getattr(frame, method)(*map(_for_dask, args), **keywords)
        if frame.expr is not original.expr:
            self._expressions = (call(computed, frame),)
        elif kwargs.get("inplace"):
            raise TypeError(f"a lazy frame does not support inplace=True: use frame = frame.{method}(...)")
        return result

    def _compare(self, method: str, other: object) -> Any:
        """Compare the elements. Bags, other items and None are compared by identity, as in a search of a list."""
        if other is None or (isinstance(other, Lazy) and not isinstance(other, LazyFrame)):
            return NotImplemented
        return self._call(method, other)

    def _column_names(self) -> Any:
        """Return the names of the columns, even without Dask."""
        expression = cast("Call", self._expressions[0])
        if expression.function is each.frame and "_frame" not in vars(self):
            return _empty_frame(*expression.args).columns
        return self._dask_frame(TypeError).columns

    def _dask_frame(self, error_class: type[Exception]) -> Any:
        """Return the Dask data frame. Without Dask, raise the class that Python expects for a missing operation."""
        expression = cast("Call", self._expressions[0])
        if expression.function is computed:
            return expression.args[0]
        if "_frame" not in vars(self):
            try:
                import dask.dataframe as frames
            except ImportError as error:
                raise error_class(
                    "the result of to_dataframe() is lazy: call its compute() to get a pandas DataFrame, or go on "
                    "lazily after: pip install 'dask[dataframe]'"
                ) from error
            if expression.function is each.frame:
                self._frame = _partitioned(*expression.args)
            else:  # `persist` has left one pandas DataFrame
                import dask

                with dask.config.set({"dataframe.convert-string": False}):
                    self._frame = frames.from_pandas(self.compute(), npartitions=1)
        return self._frame


def _names_of(labels: Any) -> list[object]:
    """Return the names of an axis. Dask's index has the attribute `names` only if the program has assigned it."""
    return list(getattr(labels, "names", [labels.name]))


def _for_dask(value: object) -> object:
    return value.copy() if isinstance(value, LazyFrame) else value


def _empty_frame(elements: Call, meta: object, columns: Sequence[str] | None) -> Any:
    """Return a pandas DataFrame without rows, with the columns of `meta` or else of the first elements."""
    if meta is not None:
        return each.frame([], meta, None)
    sample = Item(call(each.frame, call(itertools.islice, elements, _SAMPLE), None, columns))
    return sample.compute(scheduler=None if persisted_engine(elements.args) else "sync").iloc[:0].copy()


def _partitioned(elements: Call, meta: object, columns: Sequence[str] | None) -> Any:
    """Return a Dask data frame with a partition for each argument of the call that joins the elements."""
    import dask

    parts = elements.args
    empty = _empty_frame(elements, meta, columns)
    if meta is None:
        frames = [call(_frame_like, part, empty, columns) for part in parts]
    else:
        frames = [call(each.frame, part, meta, None) for part in parts]
    partitions = delayed_items(list(map(Item, frames)))
    # Dask would turn all objects into strings, also lists and dicts.
    with dask.config.set({"dataframe.convert-string": False}):
        import dask.dataframe

        return dask.dataframe.from_delayed(partitions, empty)


def _frame_like(part: Part, empty: Any, columns: Sequence[str] | None) -> Any:
    """Return the elements of a partition with the columns and types of `empty`, or raise if that would lose data."""
    frame: Any = each.frame(part, None, columns)
    if not len(frame):
        return empty.copy()
    remedy = "pass meta= to to_dataframe, with the names and types of all columns"
    if extra := [name for name in frame.columns if name not in empty.columns]:
        raise ValueError(
            f"the first {_SAMPLE} elements have no column {extra[0]!r}, but later ones do: {remedy}"
        )
    if not frame.columns.equals(empty.columns):
        frame = frame.reindex(columns=empty.columns)
    for position, (name, dtype) in enumerate(empty.dtypes.items()):
        values = frame.iloc[:, position]
        if values.dtype == dtype:
            continue
        if (converted := _converted(values, dtype)) is None:
            raise ValueError(
                f"the column {name!r} is {dtype} in the first {_SAMPLE} elements, but {values.dtype} later: {remedy}"
            )
        frame.isetitem(position, converted)
    return frame


def _converted(values: Any, dtype: object) -> Any:
    """Return a column with another type, or None if that would change a value."""
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        converted = values.astype(dtype)
        if ((converted == values) | (converted.isna() & values.isna())).all():
            return converted
    return None
