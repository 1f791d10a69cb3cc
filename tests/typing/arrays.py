"""What type checkers know about chunked arrays."""

from typing import Any, assert_type

import numpy as np

import coterie.array as da


def centered(x: da.Array) -> da.Array:
    result: da.Array = x - x.mean(axis=0, keepdims=True)
    return result


def arrays() -> None:
    x = centered(da.ones((4, 4), chunks=2))
    assert_type(x.T.rechunk(-1)[0].sum(split_every=2), da.Array)
    assert_type(da.concatenate([x, x]).blocks[0].vindex[[0], [1]], da.Array)
    assert_type(x.nonzero(), tuple[da.Array, ...])
    assert_type(x.numblocks, tuple[int, ...])
    assert_type(x.explain(), str)
    same: da.core.Array = x
    assert_type(list(same), list[da.Array])


def arithmetic(x: da.Array) -> None:
    assert_type((x - x.mean()) ** 2 / 3, da.Array)
    assert_type(1 - 2.5 * x, da.Array)
    assert_type(x @ x.T + np.ones(4) + [1, 2, 3, 4], da.Array)
    assert_type((x > 0) & (x != 1), da.Array)
    assert_type(divmod(x, 2), tuple[da.Array, da.Array])


def functions(x: da.Array) -> da.Ufunc:
    assert_type(da.sin(x), da.Array)
    assert_type(da.maximum(x, 0), da.Array)
    assert_type(da.add(1, x), da.Array)
    assert_type(da.modf(x), tuple[da.Array, da.Array])
    assert_type(da.sin(0.5), Any)  # NumPy's result
    assert_type(da.where(x > 0, x, 0), da.Array)
    assert_type(da.where(x > 0), tuple[da.Array, ...])
    assert_type(da.linspace(0, 1, 5), da.Array)
    assert_type(da.average(x, axis=0), da.Array)
    assert_type(da.unique(x), da.Array)
    assert_type(da.atleast_2d(x), da.Array)
    assert_type(da.fft.fft(x), da.Array)
    return da.sin
