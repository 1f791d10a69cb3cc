"""Clients and transactions that a program drops too early."""

from __future__ import annotations

import textwrap

import pytest

from support.programs import read_program, run_python

pytestmark = pytest.mark.slow


def errors_of(code: str, **options) -> str:
    done = run_python("-c", "import coterie\n" + textwrap.dedent(code), **options)
    assert done.returncode == 0, done.stderr
    return done.stderr


def drop_client(ending: str, tmp_path) -> str:
    done = run_python("-c", read_program(__file__, "drop_client.py"), ending, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.ci
@pytest.mark.parametrize("ending", ["goes on", "goes on in a thread", "handles an error"])
def test_the_log_names_the_programs_own_locks_if_it_outlives_their_client(ending, tmp_path) -> None:
    (line,) = drop_client(ending, tmp_path).splitlines()
    assert "garbage collected while it held 'cleaner', 'nightly', 'table', 'uploads', so" in line


@pytest.mark.parametrize("ending", ["ends", "ends with a slow exit handler"])
def test_a_program_that_ends_with_its_client_is_quiet(ending, tmp_path) -> None:
    assert drop_client(ending, tmp_path) == ""


def test_a_program_that_ends_with_its_client_is_quiet_under_gevent(tmp_path) -> None:
    pytest.importorskip("gevent")
    program = "from gevent import monkey; monkey.patch_all()\n" + read_program(__file__, "drop_client.py")
    # Free-threaded Python warns that gevent needs the GIL.
    done = run_python("-W", "ignore:The global interpreter lock", "-c", program, "ends", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.ci
def test_only_the_first_transaction_that_is_dropped_with_writes_is_logged() -> None:
    errors = errors_of("""
        kv = coterie.connect("memory:").kv
        kv.transaction().get("read")
        kv.transaction().require("missing", exists=True).put("committed", "").commit()
        forgotten = kv.transaction().get("read").put("first", "secret")
        forgotten.otherwise.delete("other")
        del forgotten
        kv.transaction().put("second", "")
    """)
    (line,) = errors.splitlines()
    assert "without a call of commit(), so it has not written anything (put 'first', delete 'other')" in line


def test_a_commit_that_is_not_awaited_is_logged() -> None:
    errors = errors_of("""
        import asyncio, coterie.aio
        async def main():
            async with coterie.aio.connect("memory:") as client:
                await client.kv.transaction().put("awaited", "").commit()
                client.kv.transaction().put("forgotten", "").commit()
        asyncio.run(main())
    """)
    assert "(put 'forgotten')" in errors
