"""Logs of Jepsen, in the forms in which its versions and Knossos write them."""

from __future__ import annotations

import json
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import check
from coterie.check import History, linearizable


def rows(log: str, **settings: Any) -> list[tuple[Any, ...]]:
    history = History.from_jepsen(log, **settings)
    return [(it.operation, it.value, it.result, it.outcome, it.key) for it in history]


READ = [("read", None, 4, "ok", None)]


@pytest.mark.parametrize(
    "log",
    [
        "0\t:invoke\t:read\tnil\r\n0\t:ok\t:read\t4\r\n",
        "INFO  jepsen.util - 0 :invoke :read nil\nINFO  jepsen.util - 0 :ok :read 4\n",
        (
            "INFO [2021-02-24 16:56:58,996] jepsen worker 2 - jepsen.util 2\t:invoke\t:read\tnil\n"
            "WARN [2021-02-24 16:56:58,997] jepsen worker 2 - jepsen.core Process 2 is slow\n"
            "java.net.SocketTimeoutException: Read timed out\n\tat java.base/java.net.Socket\n"
            "INFO [2021-02-24 16:56:58,998] jepsen worker 2 - jepsen.util 2\t:ok\t:read\t4\n"
        ),
        (
            "2026-01-31 12:00:00,100{GMT}\tINFO\t[jepsen worker 3] jepsen.util: 3\t:invoke\t:read\tnil\n"
            "INFO\t[jepsen worker 3] jepsen.util: 3\t:ok\t:read\t4\n"
        ),
        "; as it was\n{:type :invoke, :process 0, :f :read, :value nil}\n{:type :ok, :process 0, :f :read, :value 4}\n",
        "[{:type :invoke, :process 0, :f :read, :value nil} {:type :ok, :process 0, :f :read, :value 4}]",
        "({:type :invoke,\n  :process 0, :f :read}\n #_{:type :ok} {:type :ok, :process 0, :f :read, :value 4N})",
        (
            "#jepsen.history.Op{:index 0, :type :invoke, :process 0, :f :read, :value nil}\n"
            "#jepsen.history.Op{:index 1, :type :ok, :process 0, :f :read, :value 4}\n"
        ),
    ],
)
def test_every_form_of_log_is_read(log: str) -> None:
    assert rows(log) == READ


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_are_read_as_they_were_saved(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "history.txt"
    path.write_text("0 :invoke :read nil\n0 :ok :read 4\n", encoding=encoding)
    history = History.from_jepsen(path)
    assert [it.result for it in history] == [4]
    path.write_text(history.to_json(), encoding=encoding)
    assert History.from_json(path) == history
    path.write_text(
        json.dumps([json.loads(line) for line in history.to_json().splitlines()], indent=2), encoding
    )
    assert History.from_json(path) == history


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-32"])
def test_another_encoding_must_be_named(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "history.txt"
    log = "0 :invoke :read nil\n0 :ok :read 4\n"
    history = History.from_jepsen(log)
    for read, text in ((History.from_jepsen, log), (History.from_json, history.to_json())):
        path.write_text(text, encoding)
        assert read(path, encoding=encoding) == history
        with pytest.raises(coterie.ConfigError, match="encoding="):
            read(path)


def test_times_that_are_text_are_read_as_in_a_csv_file() -> None:
    def is_in_order(*times: str) -> bool:
        rows = [(0, "write", 1, None, *times[:2]), (1, "read", None, None, *times[2:])]
        return linearizable(History(rows)).is_violation

    assert is_in_order(".5", "1.125", "2", "10.")
    assert is_in_order("0,5", "1,5", "2", "10")
    assert is_in_order("31.01.2026 9:00", "31.01.2026 10:00", "1.2.2026", "2026-02-02")
    assert not is_in_order("1", "10", "2", "3")
    with pytest.raises(coterie.ConfigError, match="'1,200' may mean 1200"):
        is_in_order("1", "2", "900", "1,200")


def test_the_error_names_a_file_that_is_not_text(tmp_path: Path) -> None:
    path = tmp_path / "history.bin"
    path.write_bytes(b"\x93\xfe\x00")
    with pytest.raises(coterie.ConfigError, match=r"history\.bin is not UTF-8 text.*encoding="):
        History.from_jepsen(path)


def test_only_a_swap_that_fails_without_an_error_was_answered() -> None:
    log = """\
0 :invoke :cas [1 2]
0 :fail :cas [1 2]
0 :invoke :cas [1 2]
0 :fail :cas [1 2] :not-leader
0 :invoke :write 3
0 :fail :write 3 no (such leader
"""
    assert rows(log) == [
        ("cas", (1, 2), False, "ok", None),
        ("cas", (1, 2), None, "fail", None),
        ("write", 3, None, "fail", None),
    ]
    maps = "{:type :invoke, :process 0, :f :cas, :value [1 2]}\n{:type :fail, :process 0, :f :cas, :value [1 2]%s}\n"
    assert rows(maps % "") == [("cas", (1, 2), False, "ok", None)]
    assert rows(maps % ", :error :not-leader") == [("cas", (1, 2), None, "fail", None)]


INDEPENDENT = """\
0 :invoke :write [1 10]
0 :ok :write [1 10]
1 :invoke :write [2 20]
1 :ok :write [2 20]
0 :invoke :read [1 nil]
0 :ok :read [1 10]
1 :invoke :cas [2 [20 21]]
1 :ok :cas [2 [20 21]]
"""


def test_independent_keys_are_checked_separately() -> None:
    assert rows(INDEPENDENT) == [
        ("write", 10, None, "ok", 1),
        ("write", 20, None, "ok", 2),
        ("read", None, 10, "ok", 1),
        ("cas", (20, 21), True, "ok", 2),
    ]
    assert linearizable(History.from_jepsen(INDEPENDENT), "cas-register").is_linearizable
    plain = History.from_jepsen(INDEPENDENT, independent=False)
    assert plain[0].value == (1, 10)
    assert plain[0].key is None


def test_pairs_that_are_no_keys_stay_pairs() -> None:
    log = "0 :invoke :cas [1 2]\n0 :ok :cas [1 2]\n1 :invoke :read nil\n1 :ok :read 2\n"
    assert rows(log)[0] == ("cas", (1, 2), True, "ok", None)
    with pytest.raises(coterie.ConfigError, match="line 3: None is no"):
        History.from_jepsen(log, independent=True)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ('"a\\n\\"b\\""', 'a\n"b"'),
        ("#{1 2}", frozenset({1, 2})),
        ("#{{:a 1}}", ({"a": 1},)),
        ("[:a 1/2 -1.5M 3N x]", (":a", Fraction(1, 2), -1.5, 3, "x")),
        ("\\newline", "\n"),
        ('#inst "2026-01-31"', "2026-01-31"),
    ],
)
def test_values_of_edn(value: str, expected: Any) -> None:
    log = f"0 :invoke :write {value}\n"
    assert rows(log)[0][1] == expected


@pytest.mark.parametrize(
    ("log", "complaint"),
    [
        ('0 :invoke :write "a\n', "line 1: a string is not closed"),
        ("[{:process 0\n :type :invoke", "line 1: '[{]' is not closed"),
        ("0 :invoke :write ]\n", "line 1: ']' has no matching opening bracket"),
        ("{:process 0 :type}\n", "line 1: a map must have a value for each key"),
        ("INFO [2021-02-24] jepsen main - jepsen.core Run complete\n", "no line of this log is an event"),
        ("[1 2]\n", "line 1 is not a Jepsen event"),
    ],
)
def test_the_error_names_the_malformed_part(log: str, complaint: str) -> None:
    with pytest.raises(coterie.ConfigError, match=complaint):
        History.from_jepsen(log)


@pytest.mark.slow
def test_a_deep_value_and_a_long_log_are_read() -> None:
    depth = 5000
    assert len(rows(f"0 :invoke :write 1 {'[' * depth}{']' * depth}\n")) == 1
    log = "".join(f"0 :invoke :write {n}\n0 :ok :write {n}\n" for n in range(5000))
    assert len(History.from_jepsen(log)) == 5000


# ── Times ───────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("first", "last"),
    [
        (("9", "9.5"), ("10", "11")),
        (("9e0", " 9.5 "), ("10", "11")),
        (("2026-01-31T09:00:00", "2026-01-31T09:00:01Z"), None),
        (
            ("2026-01-31T09:00:00Z", "2026-01-31T09:30:00+00:00"),
            ("2026-01-31T09:00:00-01:00", "2026-01-31T11:00:00Z"),
        ),
    ],
)
def test_times_that_are_texts_mean_numbers_or_dates(
    first: tuple[str, str], last: tuple[str, str] | None
) -> None:
    def judge() -> check.Verdict:
        written = check.Operation("a", "write", 1, start=first[0], end=first[1])
        stale = last and check.Operation("b", "read", result=None, start=last[0], end=last[1])
        return linearizable([written, *([stale] if stale else [])])

    if last is None:
        with pytest.raises(coterie.ConfigError, match="cannot be compared"):
            judge()
    else:
        assert judge().is_violation


def test_a_blank_end_is_none() -> None:
    unknown = check.Operation("a", "write", 1, start="9", end=" ", outcome="unknown")
    read = check.Operation("b", "read", result=1, start="10", end="11")
    assert linearizable([unknown, read]).is_linearizable


def test_a_string_that_is_not_a_time_is_refused() -> None:
    with pytest.raises(coterie.ConfigError, match="'soon' is not a time"):
        linearizable([check.Operation("a", "write", 1, start="soon", end="late")])


def test_transactions_on_several_registers_are_checked() -> None:
    log = """\
{:type :invoke, :f :txn, :value [[:write :x 1] [:write :y 1]], :process 0}
{:type :invoke, :f :txn, :value [[:read :x nil] [:read :y nil]], :process 1}
{:type :ok, :f :txn, :value [[:read :x %d] [:read :y 0]], :process 1}
{:type :ok, :f :txn, :value [[:write :x 1] [:write :y 1]], :process 0}
"""
    model = check.MultiRegister(initial=0)
    assert linearizable(History.from_jepsen(log % 0), model).is_linearizable
    assert linearizable(History.from_jepsen(log % 1), model).is_violation
