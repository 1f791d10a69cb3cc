"""Random programs of a few steps, which `coterie.array` and NumPy run alike. `array/test_random_programs.py` searches them."""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import math
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import dask.array
import numpy as np

import coterie.array as da
from coterie._coterie import array_compute
from coterie.array._core import calls
from coterie.array._runtime import running
from coterie.array._sources import stored
from support.arrays import operations
from support.arrays.operations import HELPERS, OPERATIONS, SOURCES, WORDS, File

TESTS = Path(__file__).parents[2]  # where `python -m` finds this module
_Array = np.ndarray[Any, Any]

# ── Drawing steps ────────────────────────────────────────────────────────────────────────────────────────────────────


class Step(NamedTuple):
    """A line for Coterie and one for NumPy. `v3` is `x3` in the one and `a3` in the other."""

    target: str
    ours: str
    numpys: str
    entry: str

    @property
    def operands(self) -> list[str]:
        """The variables that the lines use, the first one first."""
        names = re.findall(r"\bv\d+\b", f"{self.ours} {self.numpys}")
        return [name for name in dict.fromkeys(names) if name != self.target]

    def line(self, letter: str) -> str:
        """Write the line for Coterie (x) or NumPy (a)."""
        text = self.ours if letter == "x" else self.numpys
        # Chunks are always those of the chunked array.
        text = re.sub(r"\bv(\d+)(?=\.(chunks|rechunk))", r"x\1", text)
        return re.sub(r"\bv(\d+)\b", rf"{letter}\1", text)


class Draw:
    """Draws values for the placeholders in the tables, most of which NumPy accepts."""

    def __init__(self, rng: random.Random, values: dict[str, _Array], target: str) -> None:
        self._rng, self._values, self._new = rng, values, target
        self._drawn: dict[str, str] = {"new": target, "a": target.replace("v", "a")}
        self._x: _Array = np.empty(0)

    def step(self, entry: str) -> Step:
        """Draw a step by an entry of the tables."""
        first = re.search(r"\{(x|small|filled)\}", entry)
        if first:
            self._x = self._values[self._word(first[1])]
        ours, _, numpys = entry.partition("  # ")
        numpys = self._filled(numpys or ours)
        ours = self._filled(ours)
        if ";" not in ours:
            ours, numpys = (f"{self._new} = {text}" for text in (ours, numpys))
        # NumPy's own functions accept chunked arrays, too.
        ours = re.sub(r"\bm\.", "np." if "#" not in entry and self._rng.random() < 0.15 else "da.", ours)
        return Step(self._new, ours, re.sub(r"\bm\.", "np.", numpys), entry)

    def _filled(self, text: str) -> str:
        return re.sub(r"\{(\w+)\}", lambda match: self._word(match[1]), text)

    def _word(self, name: str) -> str:
        if name not in self._drawn:
            kind = name.rstrip("0123456789") if name not in WORDS else name
            self._drawn[name] = (
                self._rng.choice(WORDS[kind].split()) if kind in WORDS else str(getattr(self, kind)())
            )
        return self._drawn[name]

    def _any(self, fits: Callable[[_Array], bool]) -> str | None:
        """Return an array that fits, in half of all cases the newest."""
        names = [name for name, value in self._values.items() if fits(value)]
        # Arrays without axes or elements are rare in ordinary programs.
        usual = [name for name in names if self._values[name].ndim and self._values[name].size]
        names = usual if usual and self._rng.random() < 0.95 else names
        if not names:
            return None
        return names[-1] if self._rng.random() < 0.5 else self._rng.choice(names)

    def _numpys(self, name: str) -> str:
        """Return an operand that is sometimes a NumPy array for both."""
        return name.replace("v", "a") if self._rng.random() < 0.1 else name

    # Arrays

    def x(self) -> str:
        return self._any(lambda _: True) or ""

    def filled(self) -> str:
        """Draw an array with elements: without any, the shape that NumPy's quantiles return depends on that."""
        return self._fitting(lambda value: value.size > 0)

    def small(self) -> str:
        """Draw an array for operations whose results are much larger."""
        return self._fitting(lambda value: value.size <= 60)

    def _fitting(self, fits: Callable[[_Array], bool]) -> str:
        candidate = self._any(fits)
        if candidate is None:
            raise LeftOutError("no array fits")
        return candidate

    def other(self) -> str:
        return self._numpys(self.x())

    def same(self) -> str:
        return self._numpys(self.twin())

    def twin(self) -> str:
        return self._any(lambda value: value.shape == self._x.shape) or self._word("x")

    def like(self) -> str:
        def fits(value: _Array) -> bool:
            with contextlib.suppress(ValueError):
                return np.broadcast(value, self._x).size <= max(self._x.size, 400)
            return False

        return self._word("number") if self._rng.random() < 0.3 else self._numpys(self._any(fits) or "2")

    def mask(self) -> str:
        candidate = self._any(lambda value: value.dtype == bool and value.shape == self._x.shape)
        return (
            candidate if candidate and self._rng.random() < 0.7 else f"({self.same()} > {self._word('int')})"
        )

    def rows(self) -> str:
        length = self._x.shape[0] if self._x.ndim else 1
        candidate = self._any(lambda value: value.dtype == bool and value.shape == (length,))
        return candidate or f"np.arange({length}) % {self._word('count')} == 0"

    def indices(self) -> str:
        length = self._x.shape[0] if self._x.ndim else 0
        candidate = self._any(
            lambda value: value.dtype.kind in "iu" and value.ndim == 1 and bool((abs(value) < length).all())
        )
        return self._numpys(candidate) if candidate and self._rng.random() < 0.5 else self.list()

    # Arguments

    def list(self) -> str:
        return self._list(self._x.shape[0] if self._x.ndim else 0)

    def _list(self, length: int) -> str:
        if self._rng.random() < 0.3 and length < 20:
            return str(self._rng.sample(range(length), length))
        return str(
            [self._rng.randrange(-length, length) for _ in range(self._rng.randint(1, 5))] if length else []
        )

    def _slice(self, length: int) -> str:
        start, end = (self._rng.choice(["", "", str(self._rng.randint(-length, length))]) for _ in range(2))
        return f"{start}:{end}{self._rng.choice(['', '', '', ':2', ':-1', ':3', ':-2'])}"

    def index(self) -> str:
        parts = []
        for length in self._x.shape[: self._rng.randint(1, 3)]:
            kind = self._rng.choice(["slice", "slice", "slice", "int", "list", "mask", "new", "all"])
            if kind == "new":
                parts.append("None")
            parts.append(
                {
                    "slice": lambda length=length: self._slice(length),
                    "int": lambda length=length: str(self._rng.randint(-length, max(length - 1, 0))),
                    "list": lambda length=length: self._list(length),
                    "mask": lambda length=length: f"np.arange({length}) % {self._word('count')} == 0",
                }.get(kind, lambda: ":")()
            )
        if self._rng.random() < 0.1:
            parts.insert(self._rng.randint(0, len(parts)), "...")
        return ", ".join(parts) or "..."

    def axis(self) -> int | None:
        return self._rng.randrange(-self._x.ndim, self._x.ndim) if self._x.ndim else None

    def axes(self) -> Any:
        several = tuple(self._rng.sample(range(self._x.ndim), self._rng.randint(0, self._x.ndim)))
        return self._rng.choice([None, self.axis(), self.axis(), several or None])

    def letters(self) -> str:
        """Return a letter for each axis."""
        return repr("ijklmnopqrst"[: self._x.ndim])

    def permutation(self) -> str:
        return ", ".join(map(str, self._rng.sample(range(self._x.ndim), self._x.ndim)))

    def shape(self) -> tuple[int, ...]:
        """Draw another shape for the same elements."""
        size, factors = self._x.size, []
        while size > 1 and self._rng.random() < 0.7:
            factors.append(self._rng.choice([one for one in range(1, min(size, 100) + 1) if size % one == 0]))
            size //= factors[-1]
        return (*factors, self._rng.choice([size, -1]))

    def length(self) -> int:
        return self._rng.choice([1, 2, 3, 5, 8, 13, 40])

    def lengths(self) -> tuple[int, ...]:
        """Draw the shape of a new array: mostly small, sometimes so large that the engine divides the work."""
        luck = self._rng.random()
        if luck < 0.03:
            shape = self._rng.choice([(300, 200), (70_000,), (3, 30_000)])
        elif luck < 0.1:
            shape = self._rng.choice([(6, 200), (200, 6), (1000,), (20, 5, 30)])
        elif luck < 0.12:
            shape = self._rng.choice([(), (0,), (4, 0), (1, 1)])
        else:
            shape = tuple(self._rng.randint(1, 9) for _ in range(self._rng.choice([1, 1, 2, 2, 2, 3])))
        self._x = np.empty(shape)
        return shape

    def array(self) -> str:
        """Draw a NumPy array of any type and order in memory."""
        shape, seed = self._word("lengths"), self._rng.randrange(100)
        rng = f"np.random.default_rng({seed})"
        text = self._rng.choice(
            [
                f"{rng}.normal(size={shape}).round(2)",
                f"{rng}.normal(size={shape}).round(2)",
                f"{rng}.integers(-9, 10, {shape})",
                f"{rng}.integers(-9, 10, {shape})",
                f"{rng}.integers(0, 10, {shape}).astype({self._rng.choice(['bool', repr('u1'), repr('f4'), repr('i2'), repr('f2'), repr('>f8')])})",
                f"{rng}.choice([0.5, -1, 2, np.nan, np.inf, -0.0], {shape})",
                f"({rng}.normal(size={shape}) + 1j)",
                f"{rng}.integers(0, 1 << 63, {shape}).astype({self._rng.choice(['i1', 'u1', 'i2', 'u2', 'i4', 'u4', 'i8', 'u8'])!r})",
                f"{rng}.integers(-99, 99, {shape}).astype({self._rng.choice(['i1', 'u2', 'u4', 'u8', 'M8[D]', 'm8[s]', 'U3'])!r})",
            ]
        )
        order = self._rng.choice(["", "", "", "", "order", "reversed", "strided"])
        if order == "order":
            return f"np.array({text}, order='F')"
        if self._x.ndim and order:
            return f"{text}[::-1]" if order == "reversed" else f"np.repeat({text}, 2, axis=-1)[..., ::2]"
        return text

    def chunks(self) -> Any:
        """Draw chunks in one of dask's notations."""
        if self._rng.random() < 0.2:
            return self._rng.choice([-1, "'auto'", 2, 3])
        chunks: list[Any] = []
        for length in self._x.shape:
            size = self._rng.randint(max(length // 8, 1), max(length, 1))
            cut = self._rng.randint(0, length)
            chunks.append(self._rng.choice([size, size, (cut, length - cut) if 0 < cut < length else -1]))
        return tuple(chunks)


# ── Running programs ─────────────────────────────────────────────────────────────────────────────────────────────────


class MismatchError(Exception):
    """Coterie and NumPy differ. After the steps, printing `shown` shows it."""

    def __init__(self, message: str, steps: Sequence[Step], shown: str = "") -> None:
        super().__init__(message)
        self.steps, self.shown = list(steps), shown
        # This stays the same while the program is shortened.
        self.kind = re.sub(r"\W|\d|_|inf|nan|True|False", "", message.partition(" at ")[0])[:30]


class LeftOutError(Exception):
    """A step cannot be compared: both refuse it, or Coterie says that it does not support it."""


REFUSALS = (TypeError, ValueError, IndexError, OverflowError, np.linalg.LinAlgError)
# Errors of Coterie's that are accepted though NumPy has none, each with its reason.
ACCEPTED = {
    "not known yet": "compute_chunk_sizes() has to count the elements first",
    "longer than the whole axis": "dask refuses such an overlap, too",
    "'float' object cannot be interpreted as an integer": "open: out= of unknown length should say that it is",
}
# Steps that would make Dask compute, and those whose results keep chunks of their target or input.
OTHER_CHUNKS = (
    r"persist|stored|stacked|compute_chunk_sizes|\[\{mask\}\] \+?=|out=|return_inverse|m\.roll\(|fftshift"
    "|sliding_window_view"
)
# Results with more elements or chunks would only take time.
MAX_ELEMENTS = 200_000
MAX_CHUNKS = 200


def _may_be(actual: tuple[float, ...], wanted: tuple[int, ...]) -> bool:
    """Whether a shape with unknown lengths can be that of NumPy's result."""
    if len(actual) > len(wanted) and any(map(math.isnan, actual)):
        raise LeftOutError("squeeze() keeps axes of unknown length, as in dask")
    return len(actual) == len(wanted) and all(
        length == want or math.isnan(length) for length, want in zip(actual, wanted, strict=True)
    )


def _reading_once(nodes: Any, threads: int, limit: int | None, *settings: Any) -> Any:
    """Compute, and raise an error if an element of a file was read twice. Under a limit, a fast source may be."""
    if threading.current_thread() is not threading.main_thread() or not threads or limit:
        return array_compute(nodes, threads, limit, *settings)
    File.reads.clear()
    blocks = array_compute(nodes, threads, limit, *settings)
    counts = {file: np.zeros(file.shape, int) for file, _ in File.reads}
    for file, part in File.reads:
        counts[file][part] += 1
    assert all(count.max(initial=0) <= 1 for count in counts.values()), "a chunk was fetched twice"
    return blocks


class Program:
    """Steps that have run, with NumPy's results."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self.values: dict[str, _Array] = {}
        self._names: dict[str, Any] = {"np": np, "da": da, **{one.__name__: one for one in HELPERS}}

    def add(self, step: Step) -> None:
        """Run a step with both."""
        step, refused = self._run_numpys(step)
        steps = [*self.steps, step]
        x = step.target.replace("v", "x")
        try:
            with mock.patch.object(stored, "_SHORT_READ", 1):  # or the chunks of a small file are read as one
                self._run(step.line("x"))
            if refused:  # some errors depend on values, and come when these are computed
                np.asarray(self._names[x])
        except NotImplementedError as error:
            raise LeftOutError(str(error)) from None
        except Exception as error:
            if any(text in str(error) for text in ACCEPTED) or (
                refused and isinstance(error, (*REFUSALS, ZeroDivisionError))
            ):
                raise LeftOutError(str(error)) from None
            message = f"{type(error).__name__}: {error}"
            raise MismatchError(
                f"{message}, where NumPy raises {refused!r}" if refused else message, steps
            ) from error
        if refused:
            raise MismatchError(f"no error, where NumPy raises {refused!r}", steps, x)
        actual, wanted = self._names[x], self._names[step.target.replace("v", "a")]
        if isinstance(actual, (np.ndarray, np.generic)) or getattr(actual, "npartitions", 0) > MAX_CHUNKS:
            raise LeftOutError("NumPy has computed it, or functions would be called too often")
        if not isinstance(actual, da.Array):
            raise MismatchError(f"a {type(actual).__name__} instead of an array", steps, x)
        if not _may_be(actual.shape, wanted.shape):
            raise MismatchError(f"the shape {actual.shape} instead of {wanted.shape}", steps, x)
        if actual.dtype.newbyteorder("=") != wanted.dtype.newbyteorder("="):
            raise MismatchError(f"the dtype {actual.dtype} instead of {wanted.dtype}", steps, x)
        self._compare_chunks(step, steps)
        self.steps, self.values[step.target] = steps, wanted

    def _compare_chunks(self, step: Step, steps: list[Step]) -> None:
        """Raise an error if Dask can run a step, and gives its result other chunks."""
        if not step.operands or re.search(OTHER_CHUNKS, step.entry):
            return
        names = {**self._names, "da": dask.array}
        for name in step.operands:
            x = name.replace("v", "x")
            if not names[x].size > 0:
                return
            names[x] = dask.array.from_array(self.values[name], names[x].chunks, name=False)
        x = step.target.replace("v", "x")
        try:
            self._run(step.line("x"), names)
            chunks = names[x].chunks
        except Exception:
            return
        is_usual = all(length > 0 for parts in chunks for length in parts)
        ours = self._names[x]
        if is_usual and names[x].shape == ours.shape and chunks != ours.chunks:
            raise MismatchError(f"the chunks {ours.chunks} instead of Dask's {chunks}", steps, f"{x}.chunks")

    def _run_numpys(self, step: Step) -> tuple[Step, Exception | None]:
        """Run NumPy's line; return the step with an array as its result, and the error that NumPy has raised."""
        a = step.target.replace("v", "a")
        if "dtype=" in step.ours and any(self.values[one].dtype.kind in "mMU" for one in step.operands):
            raise LeftOutError("a sum of times or texts of another type has no meaning")
        try:
            if any("encountered in cast" in warning for warning in self._run(step.line("a"))):
                raise LeftOutError("NumPy does not define this conversion to integers")
            if not isinstance(self._names[a], np.ndarray):  # the types of scalars follow rules of their own
                step = step._replace(numpys=f"{step.target} = np.asarray({step.numpys.partition(' = ')[2]})")
                self._run(step.line("a"))
        except MemoryError:
            raise LeftOutError("too large") from None
        except ZeroDivisionError:
            raise LeftOutError(
                "average() divides by the size of an empty result, though nobody wants that"
            ) from None
        except REFUSALS as error:
            if "#" in step.entry or any(
                text in str(error) for text in ("conjugate", "timedelta", "TimeDelta64", "dtype('<m8[")
            ):
                raise LeftOutError("NumPy refuses what stands for it, or only in this form") from None
            return step, error
        if self._names[a].size > MAX_ELEMENTS or self._names[a].dtype.hasobject:
            raise LeftOutError("too large")
        if self._names[a].dtype == np.dtype("m8") or (
            self._names[a].dtype.kind == "U" and not self._names[a].ndim
        ):
            raise LeftOutError("NumPy loses the unit of times in products, and the length of a single text")
        return step, None

    def _run(self, text: str, names: dict[str, Any] | None = None) -> list[str]:
        """Run a line; return its warnings."""
        with warnings.catch_warnings(record=True) as warned, np.errstate(all="warn"):
            warnings.simplefilter("always")
            exec(text, self._names if names is None else names)
        return [str(one.message) for one in warned]

    def compare(self, way: str) -> None:
        """Compute each array alone and all together; raise an error if one differs from NumPy's."""
        wanted = {name: value.copy() for name, value in self.values.items()}
        arrays = [name.replace("v", "x") for name in wanted]
        for x, (name, value) in zip(arrays, wanted.items(), strict=True):
            self._compare(f"{x}.compute({way})", name, value)
        together = f"da.compute({', '.join(arrays)})"
        self._names["together"] = self._computed(together)
        for index, (name, value) in enumerate(wanted.items()):
            self._compare(f"{together}[{index}]", name, value, f"together[{index}]")

    def _computed(self, text: str, shown: str = "") -> Any:
        try:
            with mock.patch.object(running, "array_compute", _reading_once):
                self._run(f"computed = {text}")
        except Exception as error:
            raise MismatchError(f"{type(error).__name__}: {error}", self.steps, shown or text) from error
        return self._names["computed"]

    def _compare(self, shown: str, name: str, wanted: _Array, text: str = "") -> None:
        actual = np.asarray(self._computed(text or shown, shown))
        if not same(actual, wanted) and not self._is_rounding(name, actual):
            a = name.replace("v", "a")
            raise MismatchError(describe(actual, wanted), self.steps, f"{shown}, 'instead of', {a}")

    def _is_rounding(self, name: str, actual: _Array) -> bool:
        """Whether errors of rounding in NumPy's steps explain a difference."""
        rng, wanted = np.random.default_rng(0), self.values[name]
        spread = np.zeros(wanted.shape)
        for attempt in range(16):
            names = dict(self._names)
            for step in self.steps:
                try:
                    # NumPy arrays that stand in Coterie's line, too, are not changed.
                    self._run(step.line("b"), names)
                except REFUSALS:
                    return True
                b, *operands = (one.replace("v", "b") for one in (step.target, *step.operands))
                names[b] = nudged(
                    np.asarray(names[b]), [names[one] for one in operands], rng if attempt % 2 else None
                )
            other = names[name.replace("v", "b")]
            if other.shape != wanted.shape:
                return True
            spread = np.maximum(spread, distance(other, wanted))
            if same(actual, wanted, spread):
                return True
        return False


def nudged(value: _Array, operands: list[_Array], rng: np.random.Generator | None) -> _Array:
    """Change numbers by an error of rounding, unless they were only moved; without `rng`, make close ones equal."""
    if value.dtype.kind not in "fc" or not operands:
        return value
    known = np.concatenate([one.ravel() for one in operands])
    if np.isin(value, known).all():
        return value
    finite = [abs(one[np.isfinite(one)]).max(initial=0) for one in (known, value)]
    error = np.finfo(value.dtype).eps * 16 * max(float(max(finite)), 1e-300)
    with np.errstate(all="ignore"):
        changed = (
            np.rint(value / error) * error if rng is None else value + error * rng.uniform(-1, 1, value.shape)
        )
        return changed.astype(value.dtype)


def distance(one: _Array, other: _Array) -> _Array:
    """Return how far apart elements are; infinitely if they are not numbers, or not finite."""
    if one.dtype.kind not in "fc":
        return np.where(one == other, 0, np.inf)
    with np.errstate(all="ignore"):
        equal = (one == other) | (np.isnan(one) & np.isnan(other))
        return np.where(equal, 0, np.nan_to_num(abs(one - other), nan=np.inf))


def same(actual: _Array, wanted: _Array, spread: Any = 0) -> bool:
    """Whether an array is NumPy's, up to several times the error of rounding, which is `spread` at least."""
    if actual.shape != wanted.shape or actual.dtype.newbyteorder("=") != wanted.dtype.newbyteorder("="):
        return False
    with np.errstate(all="ignore"):
        exact = wanted.dtype.kind not in "fc"
        eps = 0 if exact else np.nan_to_num(abs(wanted), posinf=0) * np.finfo(wanted.dtype).eps
        return bool((distance(actual, wanted) <= 16 * (eps + np.asarray(spread))).all())


def describe(actual: _Array, wanted: _Array) -> str:
    """Say how two arrays differ, by the element that differs most."""
    if actual.shape != wanted.shape:
        return f"the shape {actual.shape} instead of {wanted.shape}"
    if actual.dtype != wanted.dtype:
        return f"the dtype {actual.dtype} instead of {wanted.dtype}"
    off = distance(actual, wanted)
    index = tuple(map(int, np.unravel_index(off.argmax(), off.shape)))
    return f"{actual[index]} instead of {wanted[index]} at {index}"


# ── Searching ────────────────────────────────────────────────────────────────────────────────────────────────────────

# A pool is slow to start, and tasks are slow to pickle.
WAYS = [
    *["", "threads=1", "threads=3", "scheduler='synchronous'"] * 11,
    *["engine=cluster()"] * 4,
    "engine=pool()",
]
if "CHAINS_ENGINE" in os.environ:  # the address of a cluster, or empty for tasks in this process
    WAYS = ["engine=cluster()"]
# The CPU seconds and the bytes that a program may take. A process is killed if it takes more, or if it
# hangs.
SECONDS = 90
MEMORY = 8 << 30
LIMIT = f"import signal; signal.setitimer(signal.ITIMER_PROF, {SECONDS}); signal.alarm({5 * SECONDS})"

Judge = Callable[[Sequence[Step], str], MismatchError | None]


class Found(NamedTuple):
    """A failure with its program, and the operations that it needs."""

    seed: int
    message: str
    program: str
    operations: list[str]

    def __str__(self) -> str:
        return f"# {self.message} (program {self.seed})\n{self.program}\n"


def search(first: int, count: int, report: Callable[[Found], Any], workers: int = 2) -> Counter[str]:
    """Run random programs and report failures; return how often each operation was used.

    Processes of their own run them, so that a program that crashes or hangs is reported, too.
    """
    uses: Counter[str] = Counter()

    def work(seeds: range) -> None:
        with tempfile.NamedTemporaryFile("r") as journal:
            while seeds:
                command = [sys.executable, "-W", "ignore", "-m", __name__, journal.name]
                command += map(str, (seeds.start, seeds.stop, seeds.step))
                with subprocess.Popen(command, cwd=TESTS, stdout=subprocess.PIPE, text=True) as process:
                    assert process.stdout is not None
                    for line in process.stdout:
                        said = json.loads(line)
                        uses.update(said) if isinstance(said, dict) else report(Found(*said))
                if process.returncode == 0:
                    return
                if process.returncode > 0:
                    raise RuntimeError(f"the generator of programs is wrong: {' '.join(command)}")
                seed, steps, way = json.loads(Path(journal.name).read_text("utf-8").splitlines()[0])
                report(_found(seed, _shrink_end(process.returncode, [Step(*step) for step in steps], way)))
                seeds = seeds[seeds.index(seed) + 1 :]

    with ThreadPoolExecutor(workers) as threads:
        list(threads.map(work, [range(first + one, first + count, workers) for one in range(workers)]))
    return uses


def _found(seed: int, failure: MismatchError) -> Found:
    entries = [step.entry for step in failure.steps]
    return Found(seed, str(failure), written(failure.steps, failure.shown), entries)


def _shrink_end(code: int, steps: Sequence[Step], way: str) -> MismatchError:
    """Shorten a program that has ended its process, for a limited time: each attempt may take long."""
    end = time.monotonic() + 2 * SECONDS

    def judge(steps: Sequence[Step], way: str) -> MismatchError | None:
        return ends_process(steps, way) if time.monotonic() < end else None

    failure = MismatchError(signal.strsignal(-code) or "", steps)
    return shrink(judge(steps, way) or failure, way, judge)


def ends_process(steps: Sequence[Step], way: str) -> MismatchError | None:
    """Run steps in a new process; return a failure if that does not end by itself."""
    shown = ", ".join(f"{step.target.replace('v', 'x')}.compute({way})" for step in steps)
    command = [sys.executable, "-c", f"{LIMIT}\n{written(steps, shown)}"]
    done = subprocess.run(command, capture_output=True, check=False)
    return (
        MismatchError(signal.strsignal(-done.returncode) or "", steps, shown) if done.returncode < 0 else None
    )


def main(journal: str, first: str, end: str, step: str) -> None:
    """Run programs; print each failure at once, and at the end how often each operation was used."""
    import resource  # noqa: PLC0415 - Windows lacks it, and runs no search

    written_to = os.open(journal, os.O_WRONLY)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY, MEMORY))
    uses: Counter[str] = Counter()
    for seed in range(int(first), int(end), int(step)):
        exec(LIMIT)
        if failure := draw(seed, uses, written_to):
            print(json.dumps(_found(seed, failure)), flush=True)  # noqa: T201 - for the process that searches
    print(json.dumps(uses))  # noqa: T201


def draw(seed: int, uses: Counter[str], journal: int) -> MismatchError | None:
    """Draw a program and run it; return its failure, if any."""
    rng = random.Random(seed)

    def note(steps: Sequence[Step]) -> None:
        # The line is overwritten in place: it takes no time, and survives a crash.
        os.pwrite(journal, f"{json.dumps([seed, steps, way])}\n".encode(), 0)

    def judge(steps: Sequence[Step], way: str) -> MismatchError | None:
        note(steps)
        return replay(steps, way)

    program = Program()
    way, sources, count = rng.choice(WAYS), rng.randint(1, 2), rng.randint(4, 9)
    try:
        for number in range(5 * count):
            if len(program.steps) == count:
                break
            table = SOURCES if len(program.steps) < sources else rng.choice([*OPERATIONS.values()])
            entry = rng.choice(table.strip().splitlines()).strip()
            with contextlib.suppress(LeftOutError):
                step = Draw(rng, program.values, f"v{number}").step(entry)
                note([*program.steps, step])
                program.add(step)
                uses[entry] += 1
        program.compare(way)
    except MismatchError as failure:
        return shrink(failure, way, judge)
    return None


def replay(steps: Sequence[Step], way: str) -> MismatchError | None:
    """Run steps again; return their failure, if any."""
    program = Program()
    try:
        for step in steps:
            program.add(step)
        program.compare(way)
    except MismatchError as failure:
        return failure
    except (LeftOutError, NameError):
        return None
    return None


def shrink(failure: MismatchError, way: str, judge: Judge) -> MismatchError:
    """Leave out steps as long as the program fails."""
    for steps in _shorter(failure.steps):
        mismatch = judge(steps, way)
        if mismatch and mismatch.kind == failure.kind:
            return shrink(mismatch, way, judge)
    return failure


def _shorter(steps: Sequence[Step]) -> Iterator[list[Step]]:
    """Yield programs without one step: without those that need it, or with one of its operands instead."""
    for index in reversed(range(len(steps))):
        target, before, after = steps[index].target, list(steps[:index]), steps[index + 1 :]
        gone = {target}
        for step in after:
            gone |= {step.target} if gone & set(step.operands) else set()
        yield before + [step for step in after if step.target not in gone]
        for operand in steps[index].operands:
            swap = functools.partial(re.sub, rf"\b[vxa]{target[1:]}\b", operand)
            yield before + [step._replace(ours=swap(step.ours), numpys=swap(step.numpys)) for step in after]


def written(steps: Sequence[Step], shown: str) -> str:
    """Write a program that a person can paste and run."""
    lines = [step.line(letter) for step in steps for letter in "ax"]
    if shown:
        lines.append(f"print({shown})")
    text = "\n".join(lines)
    helpers = [inspect.getsource(one) for one in HELPERS if f"{one.__name__}(" in text]
    words = set(re.findall(r"\w+", "\n".join([*helpers, text])))
    source = Path(operations.__file__).read_text("utf-8").splitlines()
    imports = [line for line in source if re.match("import|from", line) and line.split()[-1] in words]
    return "\n".join([*imports, "", *helpers, text])


if __name__ == "__main__":
    calls.PIECE = 16  # small arrays are cut into pieces, as large ones are
    main(*sys.argv[1:])
