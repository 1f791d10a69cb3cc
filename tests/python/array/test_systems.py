"""Temporary and mapped files, which differ between systems."""

from __future__ import annotations

import numpy as np
import pytest

import coterie.array as da
from support.systems import IS_WINDOWS


def test_spilled_chunks_come_back_from_any_offset_and_leave_no_file(tmp_path, monkeypatch) -> None:
    # The chunks are no multiple of a page, nor of the 64 KiB at which Windows begins a view.
    elements = np.arange(40 * 9001.0)
    x = da.from_array(elements, 9001).map_blocks(np.array, dtype=float)
    spread = abs(x - x.mean()).sum()
    settings = {"memory_limit": "1 MiB", "threads": 2}
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(MemoryError, match="missing"):
        spread.compute(**settings)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert spread.compute(**settings) == abs(elements - elements.mean()).sum()
    assert not list(tmp_path.iterdir())


def test_a_whole_array_beyond_the_limit_is_mapped_from_a_file(tmp_path, monkeypatch) -> None:
    x = da.arange(300_000.0, chunks=10_000)
    last = (
        x.map_blocks(np.array)
        .rechunk(-1)
        .map_blocks(lambda block: np.array(block[-1:]), chunks=(1,), dtype=float)
    )
    settings = {"memory_limit": "2 MiB", "threads": 1}
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(MemoryError, match="missing"):
        last.compute(**settings)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert last.compute(**settings).tolist() == [299_999]
    assert not list(tmp_path.iterdir())


@pytest.mark.skipif(not IS_WINDOWS, reason="other systems replace a mapped file")
def test_a_stack_that_is_mapped_into_memory_is_left_unchanged(tmp_path) -> None:
    da.to_npy_stack(tmp_path, da.arange(4, chunks=2))
    with pytest.raises(PermissionError, match="mmap_mode=None"):
        da.to_npy_stack(tmp_path, da.from_npy_stack(tmp_path) * 0.5)
    x = da.from_npy_stack(tmp_path, mmap_mode=None)
    assert x.compute().tolist() == [0, 1, 2, 3]
