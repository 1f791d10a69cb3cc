"""The checker gives a verdict only on what it has read: no input is dropped, or read in a way that was not meant."""

import numpy as np
import pytest

import coterie
from coterie.check import History, Operation, linearizable

TITLES = "process,operation,start,end,value,result"


def table(*lines):
    return History.from_csv("\n".join(lines) + "\n")


@pytest.mark.parametrize("outcomes", [[], ["fail"], ["unknown", "fail"]])
def test_a_history_without_a_completed_operation_is_refused(outcomes):
    history = [Operation("a", "write", 1, start=0, end=1, outcome=outcome) for outcome in outcomes]
    with pytest.raises(coterie.ConfigError, match="proves nothing"):
        linearizable(history)


@pytest.mark.parametrize(
    ("lines", "complaint"),
    [
        ([TITLES, "a,read,0,1,,3,500"], "line 2 has 7 cells for 6 column titles"),
        ([TITLES, "a,write,0,1,3,500,", "a,read,2,3,,3"], "line 2 has 7 cells"),
        ([TITLES, 'a,write,0,1,"3,000",'], "line 2: '3,000' may or may not mean 3000"),
        ([TITLES, "a,read,0,1,,-12.000"], "'-12.000' may or may not mean -12000"),
        ([TITLES, "a,write,0,1,3.500,", "a,read,2,3,,3500"], "line 2: '3.500' may or may not mean 3500"),
        ([TITLES, "a,write,0,1,1.23457E+17,"], "line 2, column 'value': .* was rounded"),
        ([f"{TITLES},note", 'a,write,0,1,1,,"slow', "b,read,2,3,,7,"], "line 2 is not CSV"),
        (["b,read,2,3,,7", TITLES, "a,write,0,1,1,"], "line 1 is an operation above the column titles"),
        (["process,operation,start,end,in,out", "a,write,0,1,1,", "a,read,2,3,,7"], "line 3 is a read, but"),
        (["process,operation,start,end,value", "a,read,2,3,7"], "no column has the title 'result'"),
        ([f"{TITLES},status", "a,write,0,1,1,,FAIL"], "column 'status': 'FAIL' would be ignored"),
    ],
)
def test_a_table_that_would_be_misread_is_refused(lines, complaint):
    with pytest.raises(coterie.ConfigError, match=complaint):
        table(*lines)


@pytest.mark.parametrize(
    ("lines", "value"),
    [
        ([TITLES, "a,write,0,1,3,,", "a,read,2,3,,3,"], 3),
        ([TITLES, "a,write,0,1,3", "a,read,2,3,,3.00"], 3),
        ([TITLES, "a,write,0,1,3.125,", "a,read,2,3,,3.125"], "3.125"),
        ([TITLES, "a,write,0,1,3000.000,", "a,read,2,3,,3000"], 3000),
        ([TITLES, 'a, write, 0, 1, "x,y",', 'a, read, 2, 3, , "x,y"'], "x,y"),
        ([TITLES, "a,write,0,1,x\u2028y,", "a,read,2,3,,x\u2028y"], "x\u2028y"),
        (['"Run 5" of May', f",{TITLES},host", "0,a,write,0,1,3,,web", "1,a,read,2,3,,3,web"], 3),
    ],
)
def test_a_table_with_one_meaning_is_read(lines, value):
    write, read = table(*lines)
    assert write.value == read.result == value


def test_dates_keep_their_nanoseconds():
    one, two, three, four = (f"2026-01-31T12:00:00.000001{digits}Z" for digits in ("", "05", "1", "125"))
    history = table(TITLES, f"a,write,{one},{two},1,", f"b,read,{three},{four},,")
    assert linearizable(history).is_violation


def test_integers_that_a_data_frame_has_rounded_are_refused():
    columns = {"process": [1, 1], "operation": ["write"] * 2, "start": [0, 2], "end": [1, 3]}
    values = [2**60, 2**60 + 1]
    assert History(columns | {"value": np.array(values, object)}).columns()["value"] == values
    with pytest.raises(coterie.ConfigError, match="'value' has integers that were rounded"):
        History(columns | {"value": np.array(values, float)})


def test_a_json_object_with_a_name_twice_is_refused():
    with pytest.raises(coterie.ConfigError, match=r"line 1 .* a name twice"):
        History.from_json(
            '{"process": 1, "operation": "read", "result": 7, "start": 0, "end": 1, "result": null}'
        )


@pytest.mark.parametrize(
    ("model", "name", "result"),
    [("set", "add", "False"), ("lock", "release", "false"), ("list", "append", "7")],
)
def test_a_result_is_not_ignored_because_it_is_text(model, name, result):
    with pytest.raises(coterie.ConfigError, match=f"record 0: the result '{result}' is text"):
        linearizable([("a", name, "x", result, 0, 1)], model)


def test_a_transaction_that_reads_needs_a_result():
    assert linearizable([("a", "txn", [("w", "x", 1)], None, 0, 1)], "multi-register").is_linearizable
    with pytest.raises(coterie.ConfigError, match="has no result"):
        linearizable([("a", "txn", [("r", "x", 7)], None, 0, 1)], "multi-register")


@pytest.mark.parametrize("name", [":reader", '"c2"', "c2", "1.5"])
@pytest.mark.parametrize("form", ["{} :{} :{} {}\n", "{{:process {}, :type :{}, :f :{}, :value {}}}\n"])
def test_jepsen_clients_may_have_names(name, form):
    events = [
        (":nemesis", "invoke", "start", "nil"),
        (":clock-nemesis", "info", "bump", "nil"),
        (name, "invoke", "read", "nil"),
        (name, "ok", "read", 7),
    ]
    history = History.from_jepsen("".join(form.format(*event) for event in events))
    assert len(history) == 1
    assert linearizable(history).is_violation


def test_a_fault_injector_does_not_hide_independent_keys():
    log = ":clock :info :bump nil\n0 :invoke :read [1 nil]\n0 :ok :read [1 7]\n"
    assert [(it.key, it.result) for it in History.from_jepsen(log)] == [(1, 7)]


def test_a_jepsen_completion_with_a_new_value_has_a_result():
    log = "0 :invoke :acquire nil\n0 :ok :acquire {}\n0 :invoke :release nil\n0 :ok :release nil\n"
    assert linearizable(History.from_jepsen(log.format(5) + log.format(6)), "lock").is_linearizable
    assert linearizable(History.from_jepsen(log.format(5) + log.format(4)), "lock").is_violation
    assert History.from_jepsen("0 :invoke :cas [1 2]\n0 :ok :cas false\n")[0].result is False


@pytest.mark.parametrize(
    ("log", "complaint"),
    [
        (
            "INFO jepsen.util - 0 :invoke :read nil\nINFO jepsen.util - my client :invoke :read nil\n",
            "line 2 is not",
        ),
        ("{:process 0 :type :invoke :f :write}\n{:process 0 :type :timeout :f :write}", "the type 'timeout'"),
        ("{:process 0 :type :invoke :f :write :value 1 :value 2}", "a key twice"),
        ("0 :invoke :write 1\n0 :ok :read 7\n", "line 2: process 0 ends an operation that it has not begun"),
        ("0 :invoke :write 3,000\n", "'3,000' is more than one value"),
    ],
)
def test_a_jepsen_log_that_would_be_misread_is_refused(log, complaint):
    with pytest.raises(coterie.ConfigError, match=complaint):
        History.from_jepsen(log)


def test_a_log_may_quote_events_in_its_messages():
    log = "INFO jepsen.util - 0 :invoke :read nil\nWARN jepsen.core - slow: {:process 0 :type :invoke :f :read}\n"
    assert len(History.from_jepsen(log)) == 1


@pytest.mark.parametrize(
    "message",
    [" :ok 2 :fail 1}}", " {:count 3 :ok 2}", " :type :ok :f :read}", "INFO jepsen.db - :level :info set"],
)
def test_counts_and_settings_in_a_log_are_not_events(message):
    assert len(History.from_jepsen(f"INFO jepsen.util - 0 :invoke :read nil\n{message}\n")) == 1


def test_a_jepsen_completion_that_only_confirms_has_no_result():
    history = History.from_jepsen("0 :invoke :acquire nil\n0 :ok :acquire :ok\n")
    assert linearizable(history, "lock").is_linearizable


@pytest.mark.parametrize("separator", ",;\t|")
def test_aligned_columns_may_have_spaces_after_quotes(separator):
    lines = [TITLES, '"a"  , "write" , 0 , 1 , "say ""x"" , y" , "z" ']
    [write] = table(*(line.replace(",", separator) for line in lines))
    assert (write.process, write.value, write.result) == ("a", f'say "x" {separator} y', "z")


EXPORTS = {
    "frame": lambda frame: frame,
    "records": lambda frame: frame.to_dict("records"),
    "lists": lambda frame: frame.to_dict("list"),
    "tuples": lambda frame: frame.itertuples(index=False),
    "operations": lambda frame: [Operation(**row) for row in frame.to_dict("records")],
    "index": lambda frame: frame.set_index(["key", "process"]),
    "index of keys": lambda frame: frame.set_index("key"),
}


def frame_of(rows):
    return pytest.importorskip("pandas").DataFrame(History(rows).columns())


@pytest.mark.parametrize("export", EXPORTS)
@pytest.mark.parametrize(("result", "outcome"), [(5, "linearizable"), (None, "violation")])
def test_the_verdict_is_the_same_for_each_form_of_a_data_frame(export, result, outcome):
    rows = [
        ("a", "read", None, None, 0, 1),
        ("a", "write", 5, None, 2, 3),
        ("a", "write", 6, None, 4, 5, "ok", 1),
        ("a", "read", None, 6, 6, 7, "ok", 1),
        ("b", "read", None, result, 8, 9),
        ("b", "write", 7, None, 10, None, "unknown"),
    ]
    assert linearizable(EXPORTS[export](frame_of(rows))).outcome == outcome


@pytest.mark.parametrize("export", EXPORTS)
@pytest.mark.parametrize(("value", "time", "column"), [(2**60, 0, "value"), (1, 2**60, "end")])
def test_integers_that_a_data_frame_has_rounded_are_refused_in_each_form(export, value, time, column):
    rows = [("a", "write", value, None, time, time + 1), ("b", "read", None, None, time + 2, None, "unknown")]
    with pytest.raises(coterie.ConfigError, match=f"'{column}' has integers that were rounded.*dtype=object"):
        History(EXPORTS[export](frame_of(rows)))


def test_a_nan_that_was_written_stays_a_value():
    history = History([("a", "write", float("nan"), None, 0, 1), ("b", "read", None, None, 2, 3)])
    assert linearizable(history).is_violation
