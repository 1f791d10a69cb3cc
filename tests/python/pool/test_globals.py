"""Which value of a global a task sees, for each interface, start method and kind of function."""

import json
import re
from multiprocessing import get_all_start_methods
from pathlib import Path

import pytest

from support.programs import output_of
from support.systems import start_methods

pytestmark = pytest.mark.slow

PROGRAMS = Path(__file__).with_name("programs") / "globals"
# A global gets one value at its import, one before the workers start, and one before the call.
TABLE = """
interface  method      top-level  partial  bound   guarded  late  lambda  of-a-module
Pool       fork        start      start    start   start    call  call    start
Pool       spawn       import     import   import  call     call  call    import
Pool       forkserver  import     import   import  call     call  call    import
Executor   fork        start      start    start   start    call  call    start
Executor   spawn       import     import   import  call     call  call    import
threads    spawn       call       call     call    call     call  call    call
bag        fork        call       call     call    call     call  call    call
bag        spawn       call       call     call    call     call  call    import
joblib     fork        call       call     call    call     call  call    call
joblib     spawn       call       call     call    call     call  call    call
"""
HEADER, *ROWS = map(str.split, TABLE.strip().splitlines())


@pytest.mark.parametrize(
    "row", [row for row in ROWS if row[1] in get_all_start_methods()], ids=lambda row: "-".join(row[:2])
)
def test_each_kind_of_function_sees_the_value_in_the_table(row):
    seen = row[:2] + output_of(PROGRAMS / "table.py", *row[:2]).split()
    assert dict(zip(HEADER, seen, strict=True)) == dict(zip(HEADER, row, strict=True))


@pytest.mark.parametrize("method", start_methods("fork", "spawn"))
def test_a_task_that_would_see_two_values_of_a_global_is_refused(method):
    outcomes = json.loads(output_of(PROGRAMS / "two_values.py", method))
    assert {task: each.split("'")[1] if type(each) is str else each for task, each in outcomes.items()} == {
        "unchanged": [4, 1],
        "initialized": ["by the worker", 1],
        "only by value": [2, 1],
        "rebound": "RATE",
        "again": "RATE",
        "item": "LIMITS",
        "attribute": "OPTIONS",
        "method": "FACTOR",
        "module": "SETTING",
        "afterwards": 1,
    }
    assert "read_all" in outcomes["rebound"]
    assert "as an argument" in outcomes["rebound"]


def test_a_plain_pool_imports_nothing_for_notebooks_clusters_or_threads():
    modules = output_of(
        "-c", "import coterie, sys\nwith coterie.Pool(1) as pool: pool.map(abs, [1])\nprint(*sys.modules)"
    )
    assert "coterie._pool.backends.processes" in modules
    assert (
        re.findall(r"notebook|generators|_distributed|_cluster|backends.threads|cloudpickle", modules) == []
    )
