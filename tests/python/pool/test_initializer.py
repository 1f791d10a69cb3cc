"""Tasks see the state that the initializer has set, however they are sent to the workers."""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path

import pytest

import coterie
from support.programs import output_of, read_program, run_python
from support.systems import start_methods

PROGRAM = read_program(__file__, "read_initialized_globals.py")


@pytest.mark.slow
@pytest.mark.parametrize("how", start_methods("script", "new interpreter", "spawn", "forkserver"))
def test_tasks_see_the_globals_that_the_initializer_has_set(how: str, tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    done = run_python(script, how)
    assert done.stdout.splitlines() == [
        "[0, 10, 20] [0, 10, 20]",
        "({'a': 2}, 'm', 'loaded', True) ({'a': 2}, 'm', 'loaded')",
        "[1, 2, 3] 3",
        "[[(4, 4), (5, 5)], [(6, 6), (7, 7)]] 8",
        "(15, {'unit': 'km'})",
        "(10, {'b': 2})",
    ], done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "task"),
    [
        ("model.load", "lambda _: model.weight"),
        ("table.update, [{'a': 5}]", "lambda _: alias['a']"),
        ("fill, [table]", "lambda _: table['a']"),
        ("fill", "lambda _: table['a']"),
        ("fill", "look_up"),
        ("store", "fetch"),
        ("store", "lambda _: fetch(0)"),
        ("Model.load_all", "Model.predict"),
    ],
)
@pytest.mark.parametrize("kind", ["Pool(1", "Executor(1, None"])
def test_tasks_see_objects_that_the_initializer_was_handed(kind: str, settings: str, task: str) -> None:
    program = read_program(__file__, "objects_for_initializers.py")
    program += f"with coterie.{kind}, {settings}) as pool: print(list(pool.map({task}, [0])))"
    assert output_of("-c", program) == "[5]\n"


@pytest.mark.slow
@pytest.mark.parametrize("method", [None, "spawn"])
def test_closures_see_the_variables_that_the_initializer_has_set(method, tmp_path):
    script = tmp_path / "program.py"
    script.write_text(read_program(__file__, "read_initialized_closures.py"))
    output = output_of(script, method or "")
    assert output == "[1, 2] [3, 4] ({'m': 5}, 4, 5) ({}, None, 6)\n"


@pytest.mark.slow
@pytest.mark.parametrize("method", [None, "spawn"])
def test_a_lambda_sees_the_global_that_a_function_of_the_script_assigns(method, tmp_path):
    script = tmp_path / "program.py"
    script.write_text(read_program(__file__, "read_assigned_global.py"))
    output = output_of(script, method or "")
    assert output.splitlines() == ["[(11, 1), (21, 1)]", "[(12, 1), (22, 1)]", "None"]


@pytest.mark.slow
def test_imported_functions_of_random_draw_from_the_workers_generator() -> None:
    program = """
from random import randint, random, seed
from numpy.random import rand, seed as seed_numpy
import coterie
draw = lambda: (randint(0, 99), random(), rand())
begin = lambda: (seed(5), seed_numpy(5))
with coterie.Executor(1, None, begin) as executor:
    drawn = [executor.submit(lambda: draw()).result() for _ in range(3)]
begin()
assert drawn == [draw() for _ in range(3)], drawn
"""
    output_of("-c", program)


@pytest.mark.slow
def test_a_lazy_object_is_not_loaded_before_the_initializer_runs() -> None:
    program = """
import coterie
class Lazy:
    def __getattribute__(self, name):
        print("loaded", name)
        return object.__getattribute__(self, name)
settings = Lazy()
def set_up():
    print("set up")
    return settings
with coterie.Pool(1, set_up) as pool:
    pool.apply(abs, [1])
"""
    output = output_of("-c", program)
    assert output.splitlines()[-1] == "set up"
    assert "__reduce_ex__" not in output


def run_at_prompt(program, *arguments):
    start = """
import coterie, multiprocessing, sys, threading, numpy as np
sys.ps1 = ">>> "
"""
    output_of("-c", start + program, *arguments)


@pytest.mark.slow
def test_a_lambdas_random_generators_go_on_between_calls():
    run_at_prompt("""
import random
from scipy.stats import norm
rng, plain = np.random.default_rng(1), random.Random(1)
draw = lambda: (rng.random(), plain.random(), float(norm.rvs()))
with coterie.Executor(1, seed=1) as executor:
    drawn = [executor.submit(draw).result() for _ in range(3)]
    assert [row[:2] for row in drawn] == [draw()[:2] for _ in range(3)]
    assert len({row[2] for row in drawn}) == 3
    rng = np.random.default_rng(1)
    assert executor.submit(draw).result()[0] == drawn[0][0]
""")


@pytest.mark.slow
def test_newer_functions_write_into_shared_arrays_or_fail(tmp_path):
    run_at_prompt(read_program(__file__, "write_shared_arrays.py"), tmp_path / "out")


@pytest.mark.slow
def test_a_result_does_not_change_the_programs_class():
    run_at_prompt("""
tax = 1
with coterie.Pool(1) as pool:
    class Bill:
        def total(self): return tax
    bill = pool.apply(lambda: Bill())
    tax = 2
    assert (bill.total(), Bill().total(), pool.apply(lambda: Bill().total())) == (2, 2, 2)
""")


@pytest.mark.slow
def test_a_connection_that_the_initializer_opens_again_is_not_sent():
    run_at_prompt("""
import sqlite3
database = sqlite3.connect(":memory:")
def connect():
    global database
    database = sqlite3.connect(":memory:")
with coterie.Pool(1, connect) as pool:
    assert pool.apply(lambda: database.execute("select 5").fetchone()) == (5,)
""")


@pytest.mark.slow
def test_a_query_of_pandas_finds_a_lambdas_globals():
    run_at_prompt("""
import pandas
frame, price = pandas.DataFrame({"price": [1, 2, 3]}), threading.local()
with coterie.Pool(1) as pool:
    for limit in (1, 2):
        assert pool.apply(lambda: len(frame.query("price > @limit"))) == 3 - limit
""")


@pytest.mark.slow
def test_a_consoles_tasks_use_its_lock_and_write_bytes_and_warnings():
    run_at_prompt(read_program(__file__, "write_to_console.py"))


@pytest.mark.unix("tools")
def test_a_pool_starts_beside_a_thread_with_more_than_1024_open_files() -> None:
    import resource  # noqa: PLC0415 - Windows lacks it

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    done = threading.Event()
    with contextlib.ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for _ in range(1024):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        threading.Thread(target=done.wait).start()
        stack.callback(done.set)
        with coterie.Pool(1, initializer=os.getpid) as pool:
            assert pool.apply(abs, (-1,)) == 1
