"""Bags read and write the formats that the manual names, and convert to the collections of other libraries."""

import dask
import pandas as pd
import pytest

from coterie import bag
from coterie.exceptions import ConfigError

LINES = [f"line {number}" for number in range(20_000)]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["gz", "bz2", "xz", "zst"])
def test_a_compressed_file_is_read_whole_or_raises_an_error(ending, tmp_path):
    path = tmp_path / f"lines.{ending}"
    bag.from_sequence(LINES, npartitions=1).to_textfiles([path], last_endline=True)
    content = path.read_bytes()
    assert b"line 19999" not in content
    assert bag.read_text(path).str.strip().compute() == LINES
    path.write_bytes(2 * content)
    assert bag.read_text(path).count().compute() == 2 * len(LINES)
    path.write_bytes(content[: len(content) * 3 // 4])
    with pytest.raises(EOFError):
        bag.read_text(path).count().compute()


@pytest.mark.slow
def test_a_failed_write_leaves_no_file(tmp_path):
    with pytest.raises(ZeroDivisionError):
        bag.from_sequence([1, 0], npartitions=1).map(lambda number: str(1 / number)).to_textfiles(
            [tmp_path / "out"]
        )
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ConfigError, match="2 partitions, but 1 paths"):
        bag.from_sequence("ab", npartitions=2).to_textfiles([tmp_path / "out"])


@pytest.mark.slow
def test_a_bag_becomes_a_data_frame():
    pairs = bag.from_sequence([("a", 1), ("b", 2)], npartitions=2)
    wanted = pd.DataFrame({"name": ["a", "b"], "count": [1, 2]})
    pd.testing.assert_frame_equal(pairs.to_dataframe(columns=["name", "count"]).compute(), wanted)
    typed = pairs.to_dataframe({"name": object, "count": "f4"}).compute()
    pd.testing.assert_frame_equal(typed, wanted.astype({"name": object, "count": "f4"}))


@pytest.mark.slow
def test_bags_and_items_pass_to_dask_and_back():
    numbers = bag.range(4, npartitions=2)
    assert dask.compute(*numbers.to_delayed(), numbers.sum().to_delayed()) == ([0, 1], [2, 3], 6)
    assert bag.from_delayed(numbers.to_delayed()).collect() == [0, 1, 2, 3]
    assert bag.Item.from_delayed(dask.delayed(abs)(-1)).compute() == 1
