"""Arrays work with zarr 2 and zarr 3, or say which they need. `make test-lowest` runs this with zarr 2."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import zarr

import coterie.array as da


def test_an_existing_array_is_written_and_read(tmp_path: Path) -> None:
    target = zarr.open_array(str(tmp_path / "a.zarr"), mode="w", shape=(6,), chunks=(4,), dtype="i8")
    da.to_zarr(da.arange(6, chunks=2), target)
    stored = da.from_zarr(tmp_path / "a.zarr")
    assert stored.chunks == ((4, 2),)
    np.testing.assert_array_equal(stored, np.arange(6))


def test_zarr_2_is_refused_by_name_where_an_array_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(zarr, "create_array", raising=False)
    with pytest.raises(ImportError, match=f"needs zarr 3 .* this is zarr {zarr.__version__}"):
        da.to_zarr(da.ones(4), tmp_path / "a.zarr")
    assert list(tmp_path.iterdir()) == []
