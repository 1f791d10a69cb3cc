"""A script without a `__main__` guard gets one short message where workers import it."""

import pytest

from support.programs import run_python
from support.systems import start_methods

pytestmark = pytest.mark.slow

CAUSE = "it imported your script, which started workers again"
REMEDY = 'under `if __name__ == "__main__":`'
PROGRAMS = {
    "pool": "with coterie.Pool(4) as pool: pool.map(lambda n: n, range(5))",
    "imap": "list(coterie.Pool(1).imap(abs, range(5)))",
    "executor": "with coterie.Executor(2) as executor: executor.submit(int).result()",
    "aio": """
import asyncio
async def main():
    async with coterie.aio.Pool(2) as pool:
        await pool.map(abs, range(5))
asyncio.run(main())
""",
    "bag": "coterie.bag.from_sequence(range(4), npartitions=2).map(lambda n: n).compute(processes=2)",
}


@pytest.fixture(params=start_methods("spawn", "forkserver"))
def method(request):
    return request.param


@pytest.fixture
def run_script(method, tmp_path):
    def run_script(source):
        start = f"import coterie, multiprocessing\nmultiprocessing.set_start_method({method!r}, force=True)\n"
        (tmp_path / "script.py").write_text(start + source)
        return run_python(tmp_path / "script.py")

    return run_script


@pytest.mark.parametrize("program", PROGRAMS)
def test_one_message_names_the_cause_and_the_remedy(run_script, method, program):
    done = run_script(PROGRAMS[program])
    assert done.returncode == 1
    assert [done.stderr.count(text) for text in ("Traceback", CAUSE, REMEDY)] == [1, 1, 1], done.stderr
    if method == "spawn":
        assert ("BrokenProcessPool:" if program == "executor" else "TaskError:") in done.stderr


def test_workers_that_import_the_script_themselves_leave_the_message_to_the_pool(run_script):
    done = run_script(f"""
if multiprocessing.get_start_method() == "forkserver":
    multiprocessing.set_forkserver_preload([])
{PROGRAMS["pool"]}
""")
    assert done.stderr.count(CAUSE) == 1
    assert CAUSE in done.stderr.splitlines()[-1]


def test_a_script_that_reads_no_result_does_not_fail_silently(run_script):
    done = run_script("pool = coterie.Pool(3)\npool.apply_async(int)\npool.close()\npool.join()")
    assert done.stderr.count("__main__") == 1


def test_a_script_that_catches_the_error_needs_no_guard(run_script):
    done = run_script("""
name = multiprocessing.current_process().name
try:
    pool = coterie.Pool(1)
except RuntimeError:
    assert type(name) is str
else:
    with pool:
        print(pool.map(abs, [-1]))
""")
    assert (done.stdout, done.stderr) == ("[1]\n", "")


def test_another_error_in_the_import_is_not_blamed_on_the_guard(run_script):
    done = run_script(f"assert __name__ == '__main__', 'another reason'\n{PROGRAMS['pool']}")
    assert "AssertionError: another reason" in done.stderr
    assert CAUSE not in done.stderr


def test_the_child_of_another_library_prints_the_message_itself(run_script):
    done = run_script("""
if __name__ == "__main__":
    multiprocessing.Process().start()
else:
    coterie.Pool(1)
""")
    assert done.stderr.count(CAUSE) == 1
