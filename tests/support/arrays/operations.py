"""The operations of `coterie.array`, as users write them, from which `random_programs.py` draws programs.

Groups are drawn equally often. `m` is the module, coterie.array or NumPy, and a word in braces is replaced by one of
`WORDS` or by what the method of that name of `random_programs.Draw` returns. A word with a number, as in `{axis2}`, is
drawn once more. Where NumPy lacks the operation, a `#` is followed by what gives the same there.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
import tempfile
import warnings
from typing import ClassVar

import numpy as np

import coterie
import coterie.array as da
from coterie.array._distributed import plan, running as cluster_running, steps
from coterie.array._routines import array_api
from support.in_process_engine import InProcess

# `{a}` is the NumPy array behind `#`.
SOURCES = """
da.from_array({a}, chunks={chunks})  # {array}
da.from_array({a}, chunks={chunks})  # {array}
da.from_array({a}, chunks={chunks})  # {array}
da.from_array(File({a}), chunks={chunks})  # {array}
joined_files({a}, {chunks})  # {array}
da.from_array({a}, chunks={chunks}).map_blocks(np.copy)  # {array}
made_by_blocks({a}, {chunks})  # {array}
da.from_array(np.array({a}, order='F'), chunks={chunks})  # {array}
da.from_array(File({a}.T.copy())).T.rechunk({chunks})  # {array}
da.asarray({a})  # {array}
da.asanyarray({a}, chunks={chunks})  # {array}
da.array({a})  # {array}
da.random.default_rng({count}).{law}(size={lengths}, chunks={chunks})  # da.random.default_rng({count}).{law}(size={lengths}).compute()
da.random.RandomState({count}).randint(-3, {count2}, size={lengths}, chunks={chunks})  # da.random.RandomState({count}).randint(-3, {count2}, size={lengths}).compute()
da.random.RandomState({count}).choice({length}, {lengths}, chunks={chunks})  # da.random.RandomState({count}).choice({length}, {lengths}).compute()
da.random.RandomState({count}).permutation({length})  # da.random.RandomState({count}).permutation({length}).compute()
da.arange({number}, {length}, {step}, chunks={count})  # np.arange({number}, {length}, {step})
da.linspace({int}, {length}, {length2}, chunks={count}, endpoint={flag})  # np.linspace({int}, {length}, {length2}, endpoint={flag})
da.ones({lengths}, dtype={type}, chunks={chunks})  # np.ones({lengths}, dtype={type})
da.full_like(da.empty({lengths}, chunks={chunks}), {number})  # np.full({lengths}, {number}, float)
da.zeros({lengths}, chunks={chunks})  # np.zeros({lengths})
da.full({lengths}, {number}, chunks={chunks})  # np.full({lengths}, {number})
da.eye({length}, chunks={count}, k={int})  # np.eye({length}, k={int})
da.tri({length}, {length2}, {int}, chunks={count})  # np.tri({length}, {length2}, {int})
da.indices((4, {length}), chunks=3)  # np.indices((4, {length}))
da.fromfunction(lambda i, j: i * 3 - j, shape=(5, {length}), chunks={count})  # np.fromfunction(lambda i, j: i * 3 - j, shape=(5, {length}))
"""

OPERATIONS = {
    "operators": """
        {x} {operator} {like}
        {like} {operator} {x}
        {x} {comparison} {like}
        -{x}
        +{x}
        ~{x}
        abs({x})
        divmod({x}, {like})[{bit}]
        {x} - {x}[::-1]
        {x}[1:] - {x}[:-1]
        ({x} - {x}.mean()) / {x}.std()
    """,
    "elementwise": """
        m.{ufunc}({x})
        np.{ufunc}({x})
        m.{ufunc2}({x}, {like})
        m.{ufunc2}({like}, {x})
        m.{ufunc2}.outer({small}, {small2})
        m.modf({x})[{bit}]
        m.frexp({x})[{bit}]
        m.divmod({x}, {like})[{bit}]
        m.where({mask}, {x}, {like})
        m.where({mask}, {like}, {x})
        m.clip({x}, {int}, 2)
        {x}.clip(-1, {count})
        m.{rounding}({x}, {bit})
        {x}.round({bit})
        m.nan_to_num({x})
        m.nan_to_num({x}, nan={number}, posinf=3, neginf=-3)
        m.isclose({x}, {like}, atol=0.5)
        m.isclose({x}, {x}.T)
        m.allclose({x}, {like})
        m.{part}({x})
        {x}.real + {x}.imag
        {x}.conj()
        m.choose({x} > {int}, [{like}, {number}])
        ({x} > {int}).choose([{number}, {same}])
        m.select([{mask}, {x} > 1], [{x}, {same}], {number})
        m.piecewise({x}, [{x} > 1, {x} < -1], [{int}, lambda part: part * 2, 1])
        {x}.astype({type})
        {x}.view({x}.dtype)
        m.isin({x}, {small})
        m.digitize({x}, [-1, 0, 2], right={flag})
        m.searchsorted(np.array([-2.0, 0, 0, 3]), {x}, side="right")
    """,
    "reductions": """
        m.{reduction}({x}, axis={axes}, keepdims={flag})
        np.{reduction}({x}, axis={axes})
        {x}.{reduction}(axis={axes}, keepdims={flag})
        {x} - {x}.{reduction}(axis={axis}, keepdims=True)
        m.{summing}({x}, axis={axes}, dtype={type})
        m.{spread}({x}, axis={axes}, ddof=1)
        m.{arg_extreme}({x}, axis={axis}, keepdims={flag})
        {x}.{extreme}(axis={axis})
        m.{arg_extreme}({x})
        m.{nanreduction}({x}, axis={axes}, keepdims={flag})
        m.ptp({x}, axis={axes})
        m.count_nonzero({x}, axis={axes})
        m.average({x}, axis={axes})
        m.average({x}, weights=abs({same}) + 1, axis={axis}, returned=True)[{bit}]
        m.{middle}({x}, axis={axis}, keepdims={flag})
        m.{quantile}({filled}, [0.25, 0.5], axis={axis})
        m.{percentile}({filled}, 30, axis={axis}, method="lower")
        m.trace({small}, {int})
        {small}.trace()
        da.moment({x} % 4, 3, axis={axes})  # (({x} % 4 - m.mean({x} % 4, axis={axes}, keepdims=True)) ** 3).mean(axis={axes})
        ({x} % 4).moment(2, axis={axes})  # (({x} % 4 - m.mean({x} % 4, axis={axes}, keepdims=True)) ** 2).mean(axis={axes})
        da.reduction({x}, np.max, np.max, axis={axis})  # m.max({x}, axis={axis})
        da.apply_over_axes(da.sum, {x}, [-1])  # m.sum({x}, axis=-1, keepdims=True)
    """,
    "transposed operands and windows": """
        m.{reduction}({x}.T, axis={axes})
        m.{nanreduction}({x}.transpose({permutation}), axis={axes})
        m.{arg_extreme}({x}.T)
        ({x}.T > {int}).sum(axis={axis})
        {x}.T.cumsum(axis={axis})
        m.lib.stride_tricks.sliding_window_view({x}, {count}, axis={axis})
        m.{reduction}(m.lib.stride_tricks.sliding_window_view({x}, {window}, axis={axis}), axis=-1)
        m.{nanreduction}(m.lib.stride_tricks.sliding_window_view({x}, {window}, axis={axis}), axis=-1)
        m.{middle}(m.lib.stride_tricks.sliding_window_view({x}, {window}, axis={axis}), axis=-1)
        m.{reduction}(m.lib.stride_tricks.sliding_window_view({x}, ({count}, {count2}), axis=(0, -1)), axis=(-2, -1))
        m.lib.stride_tricks.sliding_window_view({x}, {window}, axis={axis}) @ np.arange({window})
    """,
    "running sums and differences": """
        m.{running}({x}, axis={axis})
        {x}.cumsum(axis={axis})
        {x}.cumprod(axis={axis})
        m.cumsum({x}, axis={axis}, dtype={type})
        m.diff({x}, axis={axis})
        m.diff({x}, n=2, axis={axis}, prepend={int})
        m.ediff1d({x}, to_end=[1, 2])
        m.gradient({x}, axis=-1)
        m.gradient({x}, 2.0, axis=0, edge_order=2)
        {x}[..., 1:] + {x}[..., :-1]
    """,
    "selections": """
        {x}[{index}]
        {x}[{index}]
        {x}[{index}]
        {x}[{indices}]
        {x}[{mask}]
        {x}[{rows}]
        {x}[{int}]
        {x}[..., {int}]
        {x}[::-1]
        {x}.vindex[{list}]  # {x}[{list}]
        {x}.blocks[0]  # {x}[:{x}.chunks[0][0]]
        {x}.partitions[-1:]  # {x}[-{x}.chunks[0][-1]:]
        m.take({x}, {indices}, axis=0)
        m.compress({rows}, {x}, axis=0)
        m.extract({mask}, {x})
        m.nonzero({x})[0]
        {x}.nonzero()[-1]
        m.flatnonzero({x})
        m.argwhere({x})
        m.where({mask})[0]
        m.unique({x})
        m.unique({x}, return_index=True, return_inverse=True, return_counts=True)[{part_of_unique}]
        m.union1d({x}, {small})
        da.topk({x}, {nonzero}, axis={axis})  # greatest({x}, {nonzero}, {axis})
        {x}.topk({nonzero})  # greatest({x}, {nonzero}, -1)
        {x}.ravel()[da.argtopk({x}.ravel(), {nonzero})]  # greatest({x}.ravel(), {nonzero}, 0)
        {x}.ravel()[{x}.ravel().argtopk({nonzero})]  # greatest({x}.ravel(), {nonzero}, 0)
    """,
    "assignments": """
        {new} = {x}.copy(); {new}[{index}] = {number}
        {new} = {x}.copy(); {new}[{index}] = {x}[{index}] * 2
        {new} = {x}.copy(); {new}[{mask}] = {number}
        {new} = {x}.copy(); {new}[{mask}] += {x}[{mask}]
        {new} = {x}.copy(); {new}[{indices}] = {like}
        {new} = {x}.copy(); {new}[{int}] = {x}[{int2}]
        {new} = {x}.copy(); {new}[1:] = {x}[:-1]
        {new} = {x}.copy(); before = {new} * 2; {new}[0] = {number}; {new} = {new} + before
        {new} = {x}.copy(); before = m.unique({new}); {new}[0] = {number}; {new} = m.concatenate([before, {new}.ravel()])
        {new} = m.zeros_like({x}); np.add({x}, {same}, out={new})
    """,
    "shapes": """
        {x}.T
        m.transpose({x})
        {x}.transpose({permutation})
        {x}.swapaxes({axis}, {axis2})
        m.swapaxes({x}, {axis}, {axis2})
        m.moveaxis({x}, {axis}, {axis2})
        m.rollaxis({x}, {axis})
        m.reshape({x}, {shape})
        {x}.reshape({shape})
        m.ravel({x})
        {x}.ravel()
        {x}.flatten()
        m.squeeze({x})
        {x}.squeeze()
        m.expand_dims({x}, {axis})
        m.atleast_1d({x})
        m.atleast_2d({x})
        m.atleast_3d({x})
        m.flip({x}, {axis})
        m.flipud({x})
        m.fliplr({x})
        m.rot90({x}, {int})
        m.roll({x}, {int}, axis={axis})
        m.roll({x}, {int})
        m.broadcast_to({x}, ({count}, *{x}.shape))
        m.broadcast_arrays({x}, {like})[{bit}]
        m.diagonal({x}, {int})
        m.diag({small}, {int})
        m.tril({x}, {int})
        m.triu({x}, {int})
        m.pad({x}, {count}, mode={padding})
        m.pad({x}, 1, constant_values={number})
        m.repeat({x}, {count}, axis={axis})
        {x}.repeat(2)
        m.tile({x}, {count})
        m.delete({x}, {int}, axis={axis})
        m.insert({x}, {bit}, {number}, axis={axis})
        m.split({x}, [{count}], axis={axis})[{bit}]
    """,
    "joins": """
        m.concatenate([{x}, {same}], axis={axis})
        m.concatenate([{x}, {x}[::-1]])
        m.stack([{x}, {same}], axis={axis})
        m.vstack([{x}, {same}])
        m.hstack([{x}, {same}])
        m.dstack([{x}, {same}])
        m.block([[{x}, {same}], [{same}, {x}]])
        m.append({x}, {same}, axis={axis})
        m.append({x}, {other})
        m.asarray([{x}, {same}])
        m.meshgrid({small}, {small2}, indexing="ij")[{bit}]
        m.meshgrid({small}, {small2})[{bit}]
    """,
    "products and statistics": """
        {small} @ {small}.T
        {small}.T @ {small}
        m.matmul({small}, {small}.T)
        m.dot({small}, {small}.T)
        {small}.dot({small}.T)
        m.vdot({x}, {same})
        m.outer({small}, {small2})
        m.tensordot({small}, {small}, axes={bit})
        m.einsum("ij,kj->ik", {small}, {small})
        m.einsum("i...->...", {x})
        m.cov({small})
        m.corrcoef({small})
        m.bincount(({x} % 7).astype(int).ravel(), minlength=8)
        m.histogram({x}, bins={count}, range=(-3, 3))[0]
        m.histogram({x}, bins=[-2, 0, 1, 4])[0]
        m.histogram2d({x}.ravel(), {same}.ravel(), bins=3, range=((-3, 3), (-2, 4)))[0]
        m.histogramdd(({x}.ravel(), {same}.ravel()), bins=(2, 3), range=((-3, 3), (-2, 4)))[0]
    """,
    "functions on blocks": """
        {x}.map_blocks({function})  # {function}({x})
        da.map_blocks(np.add, {x}, {twin}.rechunk({x}.chunks))  # {x} + {twin}
        {x}.map_blocks({whole})  # by_blocks({whole}, {x}, {x}.chunks)
        {x}.map_overlap(lambda b: b + np.roll(b, 1, 0), depth=1, boundary="periodic")  # {x} + np.roll({x}, 1, 0)
        da.map_overlap({function}, {x}, depth=1, boundary={boundary})  # {function}({x})
        da.apply_along_axis({line}, {axis}, {small})  # np.apply_along_axis({line}, {axis}, {small})
        da.blockwise({function}, {letters}, {x}, {letters})  # {function}({x})
        da.blockwise(np.add.outer, "ij", {small}.ravel(), "i", {small}.ravel(), "j")  # np.add.outer({small}.ravel(), {small}.ravel())
        da.blockwise(np.transpose, {letters}[::-1], {x}, {letters})  # {x}.T
        da.apply_gufunc(lambda x: x.sum(axis=-1), "(i)->()", {x})  # {x}[..., :].sum(axis=-1)
        da.apply_gufunc(lambda x, y: x * y, "(i),(i)->(i)", {x}, {same})  # {x}[..., :] * {same}
    """,
    "chunks": """
        {x}.rechunk({chunks})  # {x}.copy()
        {x}.rechunk({chunks}).map_blocks({function})  # {function}({x})
        {x}.rechunk({chunks}).map_blocks({whole})  # by_blocks({whole}, {x}, {x}.rechunk({chunks}).chunks)
        {x}.copy()
        {x}.persist()  # {x}.copy()
        da.persist({x})[0]  # {x}.copy()
        {x}.compute_chunk_sizes()  # {x}.copy()
        stored({x})  # {x}.copy()
        stacked({x})  # np.atleast_1d({x})
        m.ones_like({x})
        m.zeros_like({x}, dtype={type})
        m.full_like({x}, {int})
        m.full_like(m.empty_like({x}), 2)
    """,
}

UFUNCS = {
    count: [
        name
        for name in da.__all__
        if name not in array_api.__all__  # other names of the same
        and isinstance(ufunc := getattr(da, name), da.Ufunc)
        and (ufunc.nin, ufunc.nout) == (count, 1)
    ]
    for count in (1, 2)
}
WORDS = {
    "operator": "+ + + - - * * / // % ** & | ^ << >>",
    "comparison": "< <= > >= == !=",
    "ufunc": " ".join(UFUNCS[1]),
    "ufunc2": " ".join(UFUNCS[2]),
    "rounding": "round around",
    "part": "real imag conj angle",
    "flag": "True False",
    "bit": "0 1",
    "part_of_unique": "0 1 2 3",
    "int": "-3 -2 -1 0 1 2 3",
    "nonzero": "-2 -1 1 2 3",
    "count": "1 2 3 4 5",
    "window": "1 2 3 4 5 7 12 33",
    "step": "1 2 -1 0.5",
    "number": "2 0 -1 0.5 1.5 True np.float32(1.5) np.int8(3) 200 2.0**99",
    "type": "float int bool 'f4' 'i4' 'u1' 'i2' 'u8' complex",
    "reduction": "sum sum mean mean max min any all prod std var",
    "summing": "sum prod mean",
    "spread": "std var nanstd nanvar",
    "arg_extreme": "argmin argmax nanargmin nanargmax",
    "extreme": "argmin argmax",
    "nanreduction": "nansum nanprod nanmean nanmin nanmax nanstd nanvar",
    "middle": "median nanmedian",
    "quantile": "quantile nanquantile",
    "percentile": "percentile nanpercentile",
    "running": "cumsum cumsum cumprod nancumsum nancumprod",
    "padding": "'constant' 'edge' 'reflect' 'symmetric' 'wrap' 'linear_ramp'",
    "boundary": "'none' 'reflect' 'periodic' 'nearest' 0",
    "function": "np.negative np.cos np.isfinite np.copy np.square",
    "whole": "np.sort np.flip np.argsort",
    "line": "np.sum np.cumsum np.ptp np.sort",
    "law": "random normal standard_normal uniform exponential",
}


# ── Helpers of the programs, printed with those that use them ────────────────────────────────────────────────────────


class File:
    """Anything that is read part by part, as variables of HDF5, Zarr and netCDF files are. It records each read."""

    reads: ClassVar[list] = []

    def __init__(self, values):
        self.values, self.shape, self.dtype, self.ndim = values, values.shape, values.dtype, values.ndim

    def __getitem__(self, part):
        self.reads.append((self, part))
        return self.values[part]


def joined_files(values, chunks):
    """Concatenate three files of different lengths, each with chunks of its own."""
    if not values.ndim or len(values) < 3:
        return da.from_array(File(values), chunks)
    first, second, third = np.split(values, [len(values) // 3, len(values) - 1])
    size = max(max(values.shape) // 3, 1)
    files = [
        da.from_array(File(first), size),
        da.from_array(File(second), size + 1),
        da.from_array(File(third)),
    ]
    return da.concatenate(files).rechunk(chunks)


def made_by_blocks(values, chunks):
    """Return an array whose blocks a user's function loads."""
    file, x = File(values), da.from_array(values, chunks)

    def load(_, block_info):
        return file[tuple(slice(*span) for span in block_info[None]["array-location"])]

    return x.map_blocks(load, dtype=values.dtype, meta=np.empty(0, values.dtype))


@functools.cache
def pool():
    """Return a pool that computes arrays in pieces, however small they are."""
    cluster()
    return coterie.Pool(2, warnings.simplefilter, ("ignore",))


@functools.cache
def cluster():
    """Return an engine for which even small arrays have many pieces, and shuffles several stages."""
    steps.PIECE, steps.LEAST, plan.FAN, plan.SMALL, cluster_running.FEW = 1024, 24, 2, 64, 0
    return os.environ.get("CHAINS_ENGINE") or InProcess()


def by_blocks(function, array, chunks, axis=0):
    """Call a function on each block of a NumPy array, and join the results."""
    if axis == array.ndim:
        return function(array) if array.ndim else np.reshape(function(array), ())
    parts = np.split(array, np.cumsum(chunks[axis])[:-1], axis)
    return np.concatenate([by_blocks(function, part, chunks, axis + 1) for part in parts], axis)


def greatest(array, k, axis):
    """Return the `k` greatest elements in descending order, or the least in ascending order if `k` is negative."""
    array = np.sort(array, axis)
    array = np.flip(array, axis) if k > 0 else array
    return np.take(array, range(min(abs(k), array.shape[axis])), axis)


def stored(x):
    """Write an array to memory and read it again."""
    x = x.copy().compute_chunk_sizes()
    target = np.zeros(x.shape, x.dtype)
    da.store(x, target)
    return da.from_array(target, x.chunks)


def stacked(x):
    """Write an array to a directory and read it again."""
    x = da.atleast_1d(x).copy().compute_chunk_sizes()
    with tempfile.TemporaryDirectory() as directory:
        da.to_npy_stack(directory, x)
        return da.from_npy_stack(directory).persist()


HELPERS = [File, joined_files, made_by_blocks, pool, cluster, by_blocks, greatest, stored, stacked]
# All words that the programs use.
VOCABULARY = set(
    re.findall(
        r"\w+", " ".join([SOURCES, *OPERATIONS.values(), *WORDS.values(), *map(inspect.getsource, HELPERS)])
    )
)
