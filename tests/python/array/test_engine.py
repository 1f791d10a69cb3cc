"""The engine of chunked arrays: functions, selections and long chains of operations, several in a row."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import coterie.array as da
from support.programs import output_of, read_program, run_python


class File:
    """A source that is read part by part, as variables of HDF5, Zarr and netCDF files are."""

    def __init__(self, values: np.ndarray[Any, Any]) -> None:
        self.values, self.shape, self.dtype, self.ndim = values, values.shape, values.dtype, values.ndim
        self.read: list[int] = []

    def __getitem__(self, part: Any) -> Any:
        block = self.values[part]
        self.read.append(block.size)
        return block


VALUES = np.random.default_rng(0).standard_normal((6, 200))
SOURCES: dict[str, Callable[[], Any]] = {
    "memory": lambda: da.from_array(VALUES, chunks=(2, 66)),
    "file": lambda: da.from_array(File(VALUES), chunks=(2, 66)),
    "function on blocks": lambda: da.from_array(VALUES, chunks=(2, 66)).map_blocks(np.copy, dtype=float),
    "overlap": lambda: da.from_array(VALUES, chunks=(3, 50)).map_overlap(np.copy, depth=2, dtype=float),
    "selection": lambda: da.from_array(VALUES[::-1], chunks=4)[[5, 4, 3, 2, 1, 0]],
}
ORDER = np.random.default_rng(1).permutation(200)


def differences(_m: Any, x: Any) -> Any:
    y = x[:, ORDER]
    return y[:, 1:] - y[:, :-1]


def positive_differences(m: Any, x: Any) -> Any:
    y = m.diff(x[:, ORDER]).ravel()
    return y[y > 0]


CHAINS: dict[str, Callable[[Any, Any], Any]] = {
    "joined chunks": lambda m, x: m.negative(x) if m is np else x.rechunk((-1, 40)).map_blocks(np.negative),
    "along an axis": lambda m, x: m.apply_along_axis(np.sum, 0, x),
    "two orders": lambda m, x: m.isclose(x, x[::-1]) * 1.0 + m.isclose(x[:, :6], x[:, :6].T).sum(),
    "running sums": lambda m, x: m.cumsum(m.cumsum(x, axis=1), axis=0)[:, 3:],
    "running products": lambda m, x: m.cumprod(x, axis=1),
    "differences of a selection": differences,
    "mask of differences": positive_differences,
    "edges": lambda m, x: m.pad(m.diff(m.cumsum(x, axis=1), axis=1), 1, mode="edge"),
    "complex numbers": lambda m, x: m.exp(1j * x)[:, 5:40][::-1] * m.exp(1j * x[:, :1]),
    "selected columns": lambda m, x: m.nan_to_num(x)[:, [0, 199, 0]][[0, 0, 5]],
    "joined with a function": lambda m, x: m.concatenate([m.ones((1, 200)), m.cos(x) + 1j, x[:1], x])[1:],
    "in another shape": lambda m, x: m.isfinite(x).reshape(200, 6)[::7].cumsum(axis=0),
}


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("chain", CHAINS)
def test_operations_in_a_row_give_numpys_numbers(source: str, chain: str) -> None:
    actual = CHAINS[chain](da, SOURCES[source]())
    wanted = CHAINS[chain](np, VALUES)
    np.testing.assert_allclose(actual.compute(threads=3), wanted, rtol=1e-9)


JOINS: dict[str, Callable[[Any, Any], Any]] = {
    "padded": lambda m, x: m.pad(x, 2, mode="symmetric"),
    "padded twice": lambda m, x: m.pad(m.pad(x, 1)[:, 1:], 3, mode="wrap"),
    "rolled": lambda m, x: m.roll(x, (5, -7), axis=(0, 1)) + x,
    "joined": lambda m, x: m.concatenate(
        [x[:3], x[::-1] * 2, m.concatenate([x[:, 200:], x[:, :200]], axis=1)]
    ),
    "covered": lambda m, x: covered(x),
}


def covered(x: Any) -> Any:
    x = x.copy()
    x[50:90, 10:300] = x[:40, :290] * 3
    x[60:70] = 1
    return x


@pytest.mark.slow
@pytest.mark.parametrize("join", JOINS)
def test_joined_arrays_give_numpys_numbers(join: str) -> None:
    # They are large enough to be divided where their parts meet.
    a = np.random.default_rng(2).normal(size=(260, 400))
    actual, wanted = JOINS[join](da, da.from_array(a, 100)), JOINS[join](np, a)
    for read in (
        lambda x: x,
        lambda x: x.T * 2,
        lambda x: x.cumsum(axis=0),
        lambda x: x.cumsum(axis=1),
        lambda x: x.argmin(axis=0),
        lambda x: x.sum(axis=1),
        lambda x: (x - x.mean(axis=0)).std(),
        lambda x: x[1:-1, 1:-1] - x[:-2, 1:-1] * x[2:, 2:],
    ):
        np.testing.assert_allclose(read(actual).compute(threads=2), read(wanted), rtol=1e-9, atol=1e-9)


def roll(m: Any, x: Any, _k: int) -> Any:
    return x * 0.6 + 0.2 * (m.roll(x, 1, 0) + m.roll(x, -1, 1))


def julia(m: Any, x: Any, _k: int) -> Any:
    return m.where(abs(x) < 2, x * x + 0.1, x)


def assign(_m: Any, x: Any, k: int) -> Any:
    x[:, k % 30] = x[:, (k + 1) % 30] / 2 + x[:, k % 30]
    x[k % 20] = x[(k + 1) % 20] * 0.5
    return x


def select(_m: Any, x: Any, _k: int) -> Any:
    return x[::-1, np.arange(30)[::-1]] * 0.5 + x[[*range(1, 20), 0]] * 0.4


def centre(_m: Any, x: Any, _k: int) -> Any:
    x -= 0.1 * (x - x.mean())
    return x


@pytest.mark.slow
@pytest.mark.parametrize("step", [roll, julia, assign, select, centre])
def test_a_hundred_steps_in_a_row_are_computed(step: Callable[[Any, Any, int], Any]) -> None:
    # If each step computed the one before it twice, this would never end.
    values = np.random.default_rng(0).random((20, 30)) + (0.1j if step is julia else 0)
    actual, wanted = da.from_array(values.copy(), chunks=7), values.copy()
    for k in range(100):
        actual, wanted = step(da, actual, k), step(np, wanted, k)
    np.testing.assert_allclose(actual.compute(), wanted, rtol=1e-9)


def test_a_function_is_called_once_for_each_block_however_often_its_result_is_used() -> None:
    calls: list[Any] = []

    def kept(block: Any, block_id: Any = None) -> Any:
        calls.append(block_id)
        return block

    x = da.from_array(VALUES, chunks=(2, 50)).map_blocks(kept, dtype=float)
    joined = x.rechunk((-1, 100)).map_blocks(np.negative, dtype=float)
    results = da.compute(x.sum(), x.T.mean(axis=0), da.isclose(x, x[::-1]).any(), joined, x[:2, :50], x)
    assert sorted(calls) == [(row, column) for row in range(3) for column in range(4)]
    np.testing.assert_array_equal(results[3], -VALUES)


@pytest.mark.parametrize(
    ("pick", "most"),
    [
        (lambda x: x[::500, ::500], 1),
        (lambda x: x[[5, 1999, 5]][:, [0, 1999]], 1),
        (lambda x: x.vindex[[7, 1999, 0], [0, 1999, 1]], 16),  # two of them lie in one chunk
        (lambda x: np.exp(1j * x[::500, 3])[::-1], 1),
    ],
)
def test_a_file_is_read_only_where_elements_are_needed(pick: Callable[[Any], Any], most: int) -> None:
    values = np.arange(4_000_000, dtype="u4").reshape(2000, 2000)
    file = File(values)
    actual = pick(da.from_array(file, chunks=500))
    wanted = pick(da.from_array(values))
    np.testing.assert_array_equal(actual.compute(), wanted.compute())
    assert max(file.read) <= most
    assert sum(file.read) <= actual.size * most


@pytest.mark.parametrize("whole", [False, True], ids=["on blocks", "on the whole array"])
def test_ctrl_c_returns_at_once_while_a_function_keeps_running(whole: bool) -> None:
    began, released, ended = threading.Event(), threading.Event(), threading.Event()

    def slow(block: Any) -> Any:
        began.set()
        released.wait(60)  # as a call of a library that nobody can stop
        ended.set()
        return block

    x = da.ones(10, chunks=10 if whole else 5).map_blocks(slow, dtype=float)

    def interrupt() -> None:
        began.wait(10)
        signal.raise_signal(signal.SIGINT)

    threading.Thread(target=interrupt).start()
    with pytest.raises(KeyboardInterrupt):
        x.compute(threads=2)
    assert not ended.is_set()
    released.set()
    assert ended.wait(10)


@pytest.mark.slow
def test_a_program_can_exit_while_an_interrupted_function_is_running() -> None:
    program = read_program(__file__, "exit_during_interrupted_function.py")
    ended = run_python("-c", program)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "interrupted\n", "")


@pytest.mark.slow
def test_ctrl_c_ends_a_long_chain_of_short_functions() -> None:
    calls = []

    def step(block: Any) -> Any:
        calls.append(time.sleep(0.002))
        if len(calls) == 20:
            signal.raise_signal(signal.SIGINT)
        return block

    x = da.ones(10, chunks=10)
    for _ in range(1000):
        x = x.map_blocks(step, dtype=float)
    with pytest.raises(KeyboardInterrupt):
        x.compute()
    assert len(calls) < 1000


@pytest.mark.slow
@pytest.mark.parametrize(
    "step",
    [
        lambda x: x.map_blocks(lambda block: block + 1, dtype=float),
        lambda x: x.map_overlap(lambda block: block + 1, depth=1, boundary=0, dtype=float),
        lambda x: da.concatenate([x[1:], x[:1] + 20]),
    ],
    ids=["map_blocks", "map_overlap", "concatenate"],
)
def test_a_thousand_functions_and_joins_in_a_row_do_not_crash_the_process(step: Callable[[Any], Any]) -> None:
    x = da.zeros(20, chunks=10)
    for _ in range(1000):
        x = step(x)
    assert x.sum().compute() == 20_000


def test_the_sine_and_the_cosine_of_a_column_are_broadcast_along_long_rows() -> None:
    def rotated(angles: Any, rows: Any) -> Any:
        return np.sin(angles) * rows + np.cos(angles)

    angles, rows = np.arange(3.0)[:, None], np.ones((3, 2000))
    actual = rotated(da.from_array(angles), da.from_array(rows))
    np.testing.assert_allclose(actual.compute(), rotated(angles, rows))


@pytest.mark.parametrize("length", [1025, 1026, 1027])
def test_neighbours_are_right_where_the_last_tile_has_one_element(length: int) -> None:
    values = np.arange(float(length))
    doubled = 2 * da.from_array(values)
    np.testing.assert_array_equal((doubled[:-1] + doubled[1:]).compute(), 2 * values[:-1] + 2 * values[1:])


@pytest.mark.slow
def test_a_very_long_expression_can_be_reshaped() -> None:
    x = da.arange(6)
    for _ in range(60_000):
        x = -x
    np.testing.assert_array_equal(x.reshape(2, 3).compute(), np.arange(6).reshape(2, 3))


def test_a_product_is_built_at_once_though_each_step_uses_the_last_one_twice() -> None:
    x = da.ones((100_000, 100))
    for _ in range(100):
        x = (x + 2 / x) / 2
    assert (x.T @ x).shape == (100, 100)


def test_elements_of_two_sizes_at_the_same_addresses_are_not_confused() -> None:
    def combined(wide: Any, narrow: Any) -> Any:
        doubled = 2 * wide
        return doubled[:-1] + doubled[1:] + narrow[::2][:-1]

    values = np.random.default_rng(0).random(2000)
    actual = combined(da.from_array(values), da.from_array(values.view(np.int32)))
    np.testing.assert_array_equal(actual.compute(), combined(values, values.view(np.int32)))


FORKING = read_program(__file__, "fork_during_function.py")


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_forked_child_ends_without_waiting_for_the_functions_of_its_parent() -> None:
    assert output_of("-W", "ignore", "-c", FORKING) == "0\n"


@pytest.mark.parametrize("dtype", ["u1", "i1", "u8"])
def test_insert_takes_an_index_whose_type_cannot_hold_the_length(dtype: str) -> None:
    actual = da.insert(da.arange(300), np.array([5], dtype), 7).compute()
    np.testing.assert_array_equal(actual, np.insert(np.arange(300), 5, 7))


@pytest.mark.parametrize("chunks", [-1, 100])
@pytest.mark.parametrize(("dtype", "element"), [("f2", 1), ("c8", 0.1 + 0.1j)])
def test_sums_of_narrow_types_are_rounded_once(dtype: str, element: complex, chunks: int) -> None:
    a = np.full((6, 5000), element, dtype)
    actual = da.from_array(a, chunks).T.sum(axis=0).compute()
    np.testing.assert_array_equal(
        actual, a.sum(axis=1, dtype=np.result_type(a, "f8")).astype(dtype), strict=True
    )
