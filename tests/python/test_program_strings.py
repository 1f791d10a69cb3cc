"""Long programs of tests are files in `programs` directories, where the linter sees them."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
MAX_LINES = 15
TRIPLE_QUOTED = re.compile(r"(\"{3}|'{3})(.*?)\1", re.DOTALL)
# Tables of expressions have none of these. A template need not parse, so `ast` cannot decide.
STATEMENT = re.compile(
    r"^ *(import \S|from [\w.]+ import |(async )?(def|class|with|for|while) .*:$)", re.MULTILINE
)


def find_long_programs(source):
    """Return the number of each line on which a string with a long program starts."""
    return [
        source.count("\n", 0, string.start()) + 1
        for string in TRIPLE_QUOTED.finditer(source)
        if len(string[2].strip().splitlines()) > MAX_LINES and STATEMENT.search(string[2])
    ]


@pytest.mark.parametrize("directory", ["python", "servers", "chaos", "peers/downstream", "platforms"])
def test_no_string_holds_a_long_program(directory):
    files = sorted((TESTS / directory).rglob("*.py"))
    assert files
    places = [f"{file}:{line}" for file in files for line in find_long_programs(file.read_text("utf-8"))]
    assert not places, "move each to `programs/` beside its test, and get its text with `read_program`"


@pytest.mark.parametrize(
    ("line", "count", "expected"),
    [("import {name}", MAX_LINES + 1, [2]), ("import os", MAX_LINES, []), ("x.sum()", MAX_LINES + 1, [])],
)
def test_only_long_programs_are_found(line, count, expected):
    quotes, text = '"' * 3, f"{line}\n" * count
    assert find_long_programs(f"\nPROGRAM = f{quotes}\n{text}{quotes}\n") == expected
