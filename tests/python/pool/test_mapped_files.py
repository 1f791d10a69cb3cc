"""A memory map travels to a pool's workers as its file, and arrives read-only."""

import multiprocessing
import os
import sys
import tempfile

import numpy as np
import pytest
from numpy.lib.stride_tricks import sliding_window_view

from coterie import Pool
from coterie._pool.functions import Dumper, loads
from coterie._pool.mapped_files import reduce_array
from coterie._serialization.namespaces import WorkerNamespace
from coterie.exceptions import TaskError

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells which file is mapped")
VIEWS = {
    "whole": lambda table: table,
    "rows": lambda table: table[70:],
    "reversed": lambda table: table[::-2, ::-1],
    "transposed": lambda table: table.T,
    "plain": lambda table: np.asarray(table)[3:, 5:],
    "dates": lambda table: table.view("M8[s]"),
    "windows": lambda table: sliding_window_view(table, 3, axis=0),
}


@pytest.fixture(scope="module")
def pool():
    with Pool(2) as pool:
        yield pool


def make_table(file, order="C"):
    table = np.memmap(file, "i8", "w+", offset=5000, shape=(200, 100), order=order)
    table[:] = np.arange(20_000).reshape(200, 100)
    return table


def describe(array):
    owner = array
    while isinstance(owner.base, np.ndarray):
        owner = owner.base
    return type(array), array.tolist(), array.flags.writeable, getattr(owner, "filename", None)


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize("name", VIEWS)
def test_a_view_arrives_as_a_read_only_view_of_the_file(pool, tmp_path, name, order):
    view = VIEWS[name](make_table(tmp_path / "table", order))
    expected = (type(view), view.tolist(), False, str(tmp_path / "table"))
    assert pool.apply(describe, (view,)) == expected
    assert pool.map(lambda _: describe(view), range(2)) == [expected] * 2
    assert pool.map(lambda item: describe(item["a"][0]), [{"a": [view], "b": lambda: 0}]) == [expected]


@pytest.mark.parametrize("rows", [slice(None), 7])
@pytest.mark.parametrize("is_named", [True, False])
def test_a_write_raises(pool, tmp_path, rows, is_named):
    with (tmp_path / "table").open("w+b") if is_named else tempfile.TemporaryFile() as file:
        output = make_table(file)[rows]
    assert pool.apply(describe, (output,))[:3] == (np.memmap, output.tolist(), False)
    with pytest.raises(ValueError, match=r"(?s)read-only.*np\.array\(x\)"):
        pool.map(lambda value: output.fill(value), range(2))  # noqa: PLW0108 - the closure is tested


@needs_linux
def test_a_file_beyond_the_ram_is_sent_and_shared(pool, tmp_path):
    table = np.memmap(tmp_path / "sparse", "u1", "w+", shape=1 << 40)
    table[-1] = 9
    shared = pool.share({"table": table})["table"]
    assert not shared.flags.writeable
    assert (
        pool.starmap(lambda each, _: each[-1] + table[-1], [(table, lambda: 0), (shared, 0)] * 9) == [18] * 18
    )


def test_copy_on_write_changes_arrive_in_a_writable_copy(pool, tmp_path):
    make_table(tmp_path / "table")
    private = np.memmap(tmp_path / "table", "i8", "c")
    private[0] = 5
    assert pool.apply(describe, (private,)) == (np.memmap, private.tolist(), True, None)
    assert pool.apply(describe, (pool.share(private),))[1] == private.tolist()


@needs_linux
@pytest.mark.parametrize("was_sent", [False, True])
@pytest.mark.parametrize("remove", [os.remove, lambda path: path.rename(path.with_suffix(".old"))])
def test_a_file_that_has_lost_its_path_is_copied(pool, tmp_path, remove, was_sent):
    path = tmp_path / "table"
    table = make_table(path)
    if was_sent:
        pool.apply(len, (table,))
    remove(path)
    assert pool.apply(describe, (table,))[1] == table.tolist()
    make_table(path).fill(0)
    assert pool.apply(describe, (table,))[1] == table.tolist()


@needs_linux
def test_a_file_that_is_replaced_on_the_way_is_not_read(tmp_path):
    table = make_table(tmp_path / "table")
    load, arguments = reduce_array(table)
    make_table(tmp_path / "other")
    (tmp_path / "other").replace(tmp_path / "table")
    with pytest.raises(TaskError, match="deleted or replaced"):
        load(*arguments)


def test_a_result_is_a_writable_copy(pool, tmp_path):
    table = make_table(tmp_path / "table")
    results = pool.apply(lambda each: (each, np.asarray(each), each[1]), (table,))
    table.fill(0)
    assert [(each.max(), each.flags.writeable) for each in results] == [(19_999, True)] * 2 + [(199, True)]


def test_a_spawned_workers_initializer_gets_the_file(tmp_path):
    def check(table, plain):
        os.environ["SEEN"] = f"{table.filename} {table.flags.writeable} {plain.flags.writeable}"

    arguments = (make_table(tmp_path / "table"), np.zeros(3))
    with Pool(1, check, arguments, context=multiprocessing.get_context("spawn")) as pool:
        assert pool.apply(os.getenv, ("SEEN",)) == f"{tmp_path / 'table'} False True"


def test_a_cluster_gets_a_copy(tmp_path):
    table = make_table(tmp_path / "table")
    assert describe(loads(Dumper(WorkerNamespace())(table))) == (np.memmap, table.tolist(), True, None)


def test_the_views_of_a_chunk_share_one_mapping(pool, tmp_path):
    table = make_table(tmp_path / "table")
    views = [table[start:] for start in range(50)]
    assert pool.apply(lambda views: len({id(each._mmap) for each in views}), (views,)) == 1


def test_a_task_can_pass_a_view_on_to_joblib(pool, tmp_path):
    joblib = pytest.importorskip("joblib")
    view = make_table(tmp_path / "table")[10:]

    def nested(array):
        return joblib.Parallel(2, backend="multiprocessing")([joblib.delayed(np.array)(array)])[0]

    assert np.array_equal(pool.apply(nested, (view,)), view)
