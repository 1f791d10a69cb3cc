"""Transactions that a program drops too early."""

from __future__ import annotations

import textwrap

import pytest

from support.programs import run_python

pytestmark = pytest.mark.slow


def errors_of(code: str, **options) -> str:
    done = run_python("-c", "import coterie\n" + textwrap.dedent(code), **options)
    assert done.returncode == 0, done.stderr
    return done.stderr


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
