"""A long signal that is cut into frames is never held in memory as a whole."""

from __future__ import annotations

import re

import numpy as np
import pytest

import coterie.array as da

FRAME = 1024
# Each takes NumPy or Coterie, and a signal whose length is a multiple of `FRAME`.
STEPS = {
    "pad": lambda xp, x: xp.pad(x[77:], (7, 70)),
    "reflect": lambda xp, x: xp.pad(x, FRAME // 2, "reflect"),
    "slice": lambda _, x: x[5 : 5 - FRAME],
    "diff": lambda xp, x: xp.diff(x, prepend=0),
    "concatenate": lambda xp, x: xp.concatenate([x[100:], x[:100]]),
    "cumsum": lambda xp, x: xp.cumsum(x),
    "trimmed cumsum": lambda xp, x: xp.cumsum(x)[1 : 1 - FRAME] % 7,
    "channels": lambda xp, x: xp.cumsum(xp.stack([x, -x]), axis=1),
}


def peaks(xp, step, length):
    signal = STEPS[step](xp, xp.arange(length) % 1001)
    return (signal.reshape(*signal.shape[:-1], -1, FRAME) * 2).max(axis=-1)


@pytest.mark.parametrize("step", STEPS)
def test_the_plan_needs_little_memory_for_a_long_signal(step: str) -> None:
    plan = str(peaks(da, step, 1 << 26).explain())  # 512 MiB
    amount, unit = re.findall(r"memory: at most ([\d.]+) (\w+)", plan)[0]
    assert unit in ("B", "KiB") or (unit == "MiB" and float(amount) < 64), plan


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
def test_frames_have_the_elements_that_numpy_gives(step: str) -> None:
    actual, wanted = (peaks(xp, step, 8200 * FRAME) for xp in (da, np))
    np.testing.assert_array_equal(actual.compute(), wanted)


def test_running_sums_are_computed_in_blocks_for_overlapping_frames() -> None:
    frames = da.lib.stride_tricks.sliding_window_view(da.arange(1 << 26).cumsum(), FRAME)[:: FRAME // 2]
    assert "running sums: computes 128 blocks" in str(frames.max(axis=1).explain())


@pytest.mark.parametrize("mode", ["edge", "reflect", "symmetric", "wrap"])
def test_a_border_needs_no_index_for_each_element(mode: str) -> None:
    padded = da.pad(da.arange(10**12, chunks=10**10), (3, 2), mode)
    wanted = np.pad(np.r_[:5, 10**12 - 5 : 10**12], (3, 2), mode)
    np.testing.assert_array_equal(padded[:5].compute(), wanted[:5])
    np.testing.assert_array_equal(padded[-5:].compute(), wanted[-5:])
    for length in (1, 2, 5, 9):
        for widths in [(0, 4), (4, 1), (11, 20)]:
            actual = da.pad(da.arange(length, chunks=2), widths, mode)
            np.testing.assert_array_equal(actual.compute(), np.pad(np.arange(length), widths, mode))
