"""Progress bars and callbacks of pools."""

from __future__ import annotations

import sys
import threading
import time
from typing import Any

import pytest

from coterie import Executor, Pool
from support.waiting import eventually

BACKENDS: list[Any] = ["process", "thread"]


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_progress_callback_follows_a_map(backend: Any) -> None:
    heard: list[tuple[int, int | None]] = []
    with Pool(2, backend=backend, progress=lambda *counts: heard.append(counts)) as pool:
        pool.map(time.sleep, [0.02] * 20)
        assert heard[-1] == (20, 20)
        assert heard == sorted(set(heard))
        heard.clear()
        list(pool.imap(abs, range(100)))
        assert heard[-1] == (100, 100)
        heard.clear()
        list(pool.imap_unordered(abs, (x for x in range(100))))
        assert heard[-1] == (100, None)
        heard.clear()
        pool.starmap_async(pow, [(2, 3)] * 7).get(60)
        assert heard[-1] == (7, 7)
        assert pool.apply(abs, (-1,)) == 1


def test_a_progress_callback_follows_the_map_of_an_executor() -> None:
    heard: list[tuple[int, int | None]] = []
    with Executor(2, backend="thread", progress=lambda *counts: heard.append(counts)) as executor:
        assert list(executor.map(abs, range(100))) == list(range(100))
    assert heard[-1] == (100, 100)


def test_progress_is_a_plain_line_without_tqdm(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "tqdm.auto", None)
    with Pool(2, progress=True, name="squares") as pool:
        assert pool.map(abs, range(1000)) == list(range(1000))
    assert capsys.readouterr().err.startswith("squares: 1,000/1,000 in ")


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_progress_is_drawn_with_tqdm(backend: Any, capsys: pytest.CaptureFixture[str]) -> None:
    before = threading.enumerate()
    with Pool(2, backend=backend, progress=True, name="squares") as pool:
        assert pool.map(abs, range(300)) == list(range(300))
        drawn = capsys.readouterr().err
        assert "squares: 100%" in drawn
        assert "| 300/300 [" in drawn
        assert list(pool.imap(abs, range(200))) == list(range(200))
        assert "| 200/200 [" in capsys.readouterr().err
        assert len(list(pool.imap_unordered(abs, iter(range(100))))) == 100
        assert "squares: 100it [" in capsys.readouterr().err, "nobody knows of how many"
        with pytest.raises(ZeroDivisionError):
            pool.map(lambda x: 1 // x, [0, 1])
        drawn = capsys.readouterr().err
        assert drawn.endswith("\n"), "the bar is closed"
        assert pool.apply(abs, (-1,)) == 1
        assert capsys.readouterr().err == ""
    eventually(  # a worker thread may need a moment to end
        lambda: set(threading.enumerate()) <= set(before),
        "a thread of tqdm's would keep the next pool from forking",
    )
