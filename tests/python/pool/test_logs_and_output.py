"""What workers log and print reaches the program."""

from __future__ import annotations

import logging
import multiprocessing
import os

import pytest

from coterie import Pool
from coterie._pool import forks
from support.programs import read_program, run_python
from support.systems import skip_on_windows, start_methods
from support.waiting import eventually


def _logs(x: int) -> int:
    logging.getLogger("work.shop").info("item %d", x)
    logging.getLogger("work.shop").debug("too much detail")
    return x


def _lower_level() -> None:
    logging.getLogger("work").setLevel(logging.INFO)


@pytest.fixture
def unforked(monkeypatch: pytest.MonkeyPatch) -> None:
    """With such threads, workers come from a new interpreter."""
    skip_on_windows("fork")
    monkeypatch.setattr("coterie._pool.starters.choice.IS_FORK_SAFE", True)  # or macOS would spawn them
    monkeypatch.setattr(forks, "obstacle", lambda: "native threads")


@pytest.mark.slow
@pytest.mark.usefixtures("unforked")
@pytest.mark.parametrize("method", start_methods("spawn", "forkserver", "fresh"))
def test_records_of_workers_without_handlers_are_handled_here(
    method: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="work")
    context = None if method == "fresh" else multiprocessing.get_context(method)
    # A worker that was started instead of a fork has this process's log levels.
    with Pool(2, context and _lower_level, context=context) as pool:
        pool.map(_logs, range(20))
    assert sorted(record.getMessage() for record in caplog.records) == sorted(f"item {x}" for x in range(20))
    assert all(record.process != os.getpid() for record in caplog.records)
    assert {record.name for record in caplog.records} == {"work.shop"}


@pytest.mark.slow
@pytest.mark.usefixtures("unforked")
def test_an_exception_that_is_logged_keeps_its_traceback(caplog: pytest.LogCaptureFixture) -> None:
    def fails() -> None:
        try:
            {}["no such place"]
        except KeyError:
            logging.exception("caught", extra={"hook": lambda: None})  # noqa: LOG015 - as users do

    with Pool(1) as pool:
        pool.apply(fails)
        eventually(lambda: caplog.records)
    assert "KeyError: 'no such place'" in (caplog.records[0].exc_text or "")
    assert caplog.records[0].getMessage() == "caught"


@pytest.mark.usefixtures("unforked")
def test_records_logged_before_the_pool_ends_are_delivered(caplog: pytest.LogCaptureFixture) -> None:
    with Pool(1) as pool:
        pool.apply(logging.warning, ("the last words",))
        pool.close()
        pool.join()
    assert caplog.messages == ["the last words"]


PROGRAM = read_program(__file__, "print_and_log_in_worker.py")


@pytest.mark.slow
@pytest.mark.parametrize("logs", [True, False])
def test_output_of_workers_is_line_buffered(logs: bool) -> None:
    done = run_python("-c", PROGRAM, str(logs), timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout == "printed 0\nprinted 1\n"
    assert {f"complained {x}" for x in range(2)} <= set(done.stderr.splitlines())
    assert sum("logged" in line for line in done.stderr.splitlines()) == 2, "once, whoever handles it"


@pytest.mark.slow
def test_a_notebook_shows_what_workers_print() -> None:
    from nbclient import NotebookClient  # noqa: PLC0415 - slow, and only here
    from nbformat.v4 import new_code_cell, new_notebook  # noqa: PLC0415

    cells = [
        new_code_cell("import coterie, time\ndef speak(x):\n    print('printed', x)\n    return x\n"),
        new_code_cell("with coterie.Pool(1) as pool:\n    pool.map(speak, range(3))"),
    ]
    notebook = new_notebook(cells=cells)
    NotebookClient(notebook, timeout=100, kernel_name="python3").execute()
    text = "".join(output.text for cell in notebook.cells for output in cell.outputs)
    assert text == "printed 0\nprinted 1\nprinted 2\n"


@pytest.mark.slow
@pytest.mark.usefixtures("unforked")
def test_a_record_of_any_size_is_delivered(caplog: pytest.LogCaptureFixture) -> None:
    def speak(size: int) -> None:
        logging.getLogger("long").warning("a" * size, extra={"more": "b" * size})

    sizes = [1, 1 << 17, 1 << 21]
    with Pool(2) as pool:
        pool.map(speak, sizes)
        pool.close()
        pool.join()
    heard = sorted((len(record.getMessage()), len(vars(record)["more"])) for record in caplog.records)
    assert heard == [(size, size) for size in sizes]
