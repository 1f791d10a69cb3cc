"""The result of `to_dataframe` is an item, and goes on as a Dask data frame."""

from __future__ import annotations

import pickle
import sys
from pathlib import Path
from typing import Any

import dask
import dask.bag
import dask.dataframe as dd
import pandas as pd
import pytest

from coterie import bag

PEOPLE = [{"age": age, "job": "abc"[age % 3]} for age in range(60)]
SYNC: Any = {"scheduler": "sync"}

PROGRAMS = {
    "head": lambda frame: frame.head(),
    "filter": lambda frame: frame[frame.age >= 30].job.value_counts().compute().sort_index(),
    "groupby": lambda frame: frame.groupby("job").age.mean().compute().sort_index(),
    "merge": lambda frame: frame.merge(frame, on="age").compute().sort_values("age", ignore_index=True),
    "concat": lambda frame: dd.concat([frame.copy(), frame.copy()]).compute(),
    "loc": lambda frame: frame.loc[:, ["job"]].compute(),
    "facts": lambda frame: pd.Series([len(frame), frame.npartitions, "age" in frame, *frame.dtypes]),
}


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_a_program_gives_what_it_gives_in_dask(program: Any) -> None:
    ours, theirs = (
        program(m.from_sequence(PEOPLE, npartitions=4).to_dataframe(meta={"age": int, "job": "str"}))
        for m in (bag, dask.bag)
    )
    assert ours.to_dict() == theirs.to_dict()


def test_a_frame_is_written_to_a_parquet_file_for_each_partition(tmp_path: Path) -> None:
    bag.from_sequence(PEOPLE, npartitions=4).to_dataframe().to_parquet(tmp_path)
    rows = bag.read_parquet(tmp_path, columns=["age", "job"])
    assert (rows.npartitions, rows.compute(**SYNC)) == (4, PEOPLE)


def test_head_reads_only_the_first_partition() -> None:
    seen = []
    frame = bag.range(800, npartitions=4).map(lambda n: seen.append(n) or (n,)).to_dataframe(columns=["n"])
    assert not seen
    assert frame.head().n.tolist() == [0, 1, 2, 3, 4]
    assert seen == [*range(100), *range(200)]


def test_a_frame_is_still_an_item_with_one_index() -> None:
    frame = bag.from_sequence(PEOPLE, npartitions=4).to_dataframe()
    pickled = pickle.dumps(frame)
    frame.head()
    assert pickle.dumps(frame) == pickled
    assert isinstance(frame, bag.Item)
    assert frame.apply(len).compute(**SYNC) == 60
    copy = pickle.loads(pickled)
    for result in (copy.compute(**SYNC), *bag.compute(frame, **SYNC), *dask.compute(frame)):
        pd.testing.assert_frame_equal(result, pd.DataFrame(PEOPLE))
    with pytest.raises(TypeError, match="not iterable"):
        iter(frame)


def test_functions_of_dask_and_of_bags_do_not_infer_the_columns() -> None:
    seen = []
    frame = bag.range(2, npartitions=2).map(lambda n: seen.append(n) or n).to_dataframe()
    ways = [
        lambda: dask.compute([frame]),
        lambda: dask.persist(frame),
        lambda: dask.delayed(len)(frame).compute(),
        lambda: bag.range(1, npartitions=1).map(lambda _, table: len(table), frame).compute(**SYNC),
    ]
    for compute in ways:
        seen.clear()
        compute()
        assert seen == [0, 1]


def test_changed_columns_are_in_all_later_results() -> None:
    frame = bag.from_sequence(PEOPLE, npartitions=4).to_dataframe()
    frame["months"] = frame.age * 12
    months = [age * 12 for age in range(60)]
    assert frame.months.compute().tolist() == frame.compute(**SYNC).months.tolist() == months
    del frame["job"]
    frame.columns = ["years", "months"]
    frame.years = frame.pop("months")
    assert frame.compute(**SYNC).to_dict("list") == {"years": months}


def test_later_partitions_get_the_columns_and_types_of_the_first_elements() -> None:
    rows = [{"ms": 0.5, "tags": ["a"]}] * 100 + [{"ms": 2}]
    frame = bag.concat([bag.from_sequence([]), bag.from_sequence(rows, partition_size=100)]).to_dataframe()
    result = frame.copy().compute()
    pd.testing.assert_frame_equal(result.reset_index(drop=True), pd.DataFrame(rows))
    assert frame.partitions[2].compute().dtypes.equals(frame.dtypes)


@pytest.mark.parametrize("late", [{"n": 1.5}, {"n": None}, {"n": "1"}, {}, {"n": 1, "extra": 1}])
def test_a_later_element_that_does_not_fit_raises_and_names_meta(late: dict[str, object]) -> None:
    frame = bag.from_sequence([{"n": 1}] * 100 + [late], partition_size=100).to_dataframe()
    with pytest.raises(ValueError, match="pass meta="):
        frame.copy().compute()


def test_without_dask_the_error_names_compute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "dask.dataframe", None)
    frame = bag.from_sequence(PEOPLE).to_dataframe()
    with pytest.raises(AttributeError, match=r"compute\(\).*dask\[dataframe\]"):
        frame.head()
    with pytest.raises(TypeError, match=r"compute\(\)"):
        frame["age"]
    assert len(frame.compute(**SYNC)) == 60


def test_a_frame_becomes_an_array_or_a_bag_of_dask() -> None:
    frame = bag.range(9, npartitions=3).map(lambda n: {"a": n}).to_dataframe()
    assert frame.to_dask_array(lengths=True).sum().compute() == 36
    assert frame.to_bag().count().compute(scheduler="sync") == 9


def test_a_persisted_frame_still_goes_on() -> None:
    (frame,) = dask.persist(bag.range(9, npartitions=3).map(lambda n: {"a": n}).to_dataframe())
    assert frame.a.sum().compute() == frame.compute(scheduler="sync").a.sum() == 36


@pytest.mark.parametrize("name", ["email", "_id", "key", "size"])
def test_an_assignment_to_an_attribute_changes_its_column(name: str) -> None:
    frame = bag.from_sequence([{name: 1}, {name: 2}]).to_dataframe()
    setattr(frame, name, 0)
    assert frame.compute(**SYNC)[name].tolist() == [0, 0]


def test_a_new_column_cannot_be_assigned_as_an_attribute() -> None:
    frame = bag.from_sequence(PEOPLE, npartitions=2).to_dataframe()
    with pytest.raises(AttributeError, match="no column 'older'"):
        frame.older = frame.age + 1
    frame.note = "draft"
    assert frame.note == "draft"


def test_an_operator_is_applied_or_refused() -> None:
    frame = bag.from_sequence([{"a": 1}, {"a": 2}]).to_dataframe()
    assert (frame == 1).compute().a.tolist() == [True, False]
    assert (frame != 1).compute().a.tolist() == [False, True]
    assert frame in {frame}  # noqa: FURB171 - it must stay hashable
    with pytest.raises(TypeError):
        frame += 1


@pytest.mark.parametrize("axis", ["index", "columns"])
@pytest.mark.parametrize(("attribute", "value"), [("name", "label"), ("names", ["label"])])
def test_the_name_of_an_axis_can_be_assigned(axis: str, attribute: str, value: object) -> None:
    frame = bag.from_sequence(PEOPLE, npartitions=2).to_dataframe()
    token = dask.base.tokenize(frame)
    setattr(getattr(frame, axis), attribute, value)
    assert token != dask.base.tokenize(frame) == dask.base.tokenize(frame)
    for result in (frame, frame.compute(**SYNC), frame.head()):
        assert getattr(result, axis).name == "label"


@pytest.mark.filterwarnings("ignore:.*inplace")
@pytest.mark.parametrize(
    ("method", "argument"), [("query", "age > 2"), ("sort_values", "age"), ("set_index", "age")]
)
def test_a_change_in_place_that_dask_would_ignore_is_refused(method: str, argument: str) -> None:
    frame = bag.from_sequence(PEOPLE, npartitions=1).to_dataframe()
    with pytest.raises(TypeError, match="inplace=True"):
        getattr(frame, method)(argument, inplace=True)
