"""Bags read and write Parquet files, and refuse values that the format would change."""

import datetime as dt
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import parquet

from coterie import bag

SYNC = {"scheduler": "sync"}
NOON = dt.datetime.fromisoformat("2020-01-01T12:00")


@pytest.mark.slow
def test_the_rows_of_parquet_files_are_dicts(tmp_path):
    rows = [{"city": "Oslo", "degrees": 4}, {"city": "Rome", "degrees": 17}]
    for number, row in enumerate(rows):
        pd.DataFrame([row]).to_parquet(tmp_path / f"{number}.parquet")
    assert bag.read_parquet(tmp_path / "*.parquet").compute() == rows
    assert bag.read_parquet(tmp_path / "0.parquet", ["city"]).compute() == [{"city": "Oslo"}]
    with pytest.raises(ValueError, match="no column 'town', only city, degrees"):
        bag.read_parquet(tmp_path / "0.parquet", ["town"]).compute()


@pytest.mark.slow
def test_parquet_files_are_read_as_dicts(tmp_path: Path) -> None:
    parquet.write_table(pa.table({"n": [1, 2], "name": ["a", "b"]}), tmp_path / "a.parquet")
    assert bag.read_parquet(f"{tmp_path}/*.parquet", columns=["n"]).compute() == [{"n": 1}, {"n": 2}]
    with pytest.raises(ValueError, match="has no column 'nmae', only n, name"):
        bag.read_parquet(tmp_path / "a.parquet", columns=["nmae"]).compute()


def test_a_parquet_dataset_has_its_partition_columns(tmp_path: Path) -> None:
    rows = [{"sold": 1, "year": 2024, "day": "a/b c"}, {"sold": 2, "year": 2025, "day": None}]
    table = tmp_path / "run=7" / "table"
    parquet.write_to_dataset(pa.Table.from_pylist(rows), table, partition_cols=["year", "day"])
    (table / "_SUCCESS").touch()
    for path in (table, table / "*", table / "**/*.parquet", sorted(table.rglob("*.parquet"))):
        assert bag.read_parquet(path).compute(**SYNC) == rows
    assert bag.read_parquet(table, ["year"]).compute(**SYNC) == [{"year": 2024}, {"year": 2025}]


@pytest.mark.slow
def test_to_parquet_gives_all_files_all_fields(tmp_path: Path) -> None:
    rows = bag.from_sequence([{"a": None}, {"a": 1}, {"b": "x"}, {"a": 0.5}, {}, {}], npartitions=3).filter(
        None
    )
    assert len(rows.to_parquet(tmp_path)) == 3
    wanted = [{"a": None, "b": None} | row for row in rows.compute(**SYNC)]
    assert parquet.read_table(tmp_path).to_pylist() == bag.read_parquet(tmp_path).compute(**SYNC) == wanted
    rows.to_parquet(tmp_path, schema=pa.schema({"b": pa.string()}), **SYNC)
    assert parquet.read_table(tmp_path).column_names == ["b"]
    with pytest.raises(TypeError, match="elements that are dicts"):
        bag.from_sequence("abc").to_parquet(tmp_path, **SYNC)


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ([1.7], pa.int64()),
        (["False"], pa.bool_()),
        ([300], pa.int8()),
        ([20240131], pa.date32()),
        ([1_700_000_000], pa.timestamp("ms")),
        (["01/02/2024"], pa.date32()),
        ([1e6], pa.float16()),
        ([(1.7,)], pa.struct({"b": pa.int8()})),
        ([{1.7: 1}], pa.map_(pa.int8(), pa.int8())),
        ([1.7], pa.dictionary(pa.int8(), pa.int64())),
        ([{"b": [1.7]}], pa.struct({"b": pa.list_(pa.int8())})),
        ([NOON.date(), NOON], None),
        ([NOON, NOON.replace(tzinfo=dt.UTC)], None),
        ([pd.Timestamp(1)], None),
        ([[("key", 1)]], None),
    ],
)
def test_values_that_parquet_would_change_are_refused(values, kind, tmp_path):
    rows = bag.from_sequence([{"a": value} for value in values], npartitions=1)
    with pytest.raises((ValueError, TypeError), match="in the column 'a'"):
        rows.to_parquet(tmp_path, schema=kind and pa.schema({"a": kind}), scheduler="sync")


@pytest.mark.parametrize(
    ("values", "kind"),
    [([dt.date(2020, 1, 1), 17000], pa.date32()), (["abc"], pa.list_(pa.string())), ([1e300], pa.float32())],
)
def test_parquet_refuses_values_that_would_change(values, kind, tmp_path):
    rows = bag.from_sequence([{"a": value} for value in values], npartitions=1)
    with pytest.raises(ValueError, match="would become"):
        rows.to_parquet(tmp_path / "table", schema=pa.schema({"a": kind}), **SYNC)


def test_nanoseconds_maps_and_leading_zeros_are_kept(tmp_path):
    row = {"at": pd.Timestamp(1), "map": [("key", 1)], "whole": 2.0}
    schema = pa.schema({"at": pa.timestamp("ns"), "map": pa.map_(pa.string(), pa.int8()), "whole": pa.int8()})
    bag.from_sequence([row]).to_parquet(tmp_path / "zip=01", schema=schema, scheduler="sync")
    assert bag.read_parquet(tmp_path).compute(scheduler="sync") == [row | {"zip": "01"}]
