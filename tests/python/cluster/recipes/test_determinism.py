"""A changing method that names a clock or a draw is refused before it is stored."""

from __future__ import annotations

import re
import sys
import types

import pytest

import coterie
from support.programs import read_program

SOURCE = read_program(__file__, "log_template.py")


@pytest.fixture
def log_with(monkeypatch):
    def log_with(body):
        monkeypatch.setitem(sys.modules, "app", app := types.ModuleType("app"))
        exec(compile(SOURCE.format(body), "<string>", "exec", dont_inherit=True), vars(app))
        return app.Log

    return log_with


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ("return time.time()", "time.time"),
        ("return time.time_ns()", "time.time_ns"),
        ("return monotonic()", "time.monotonic"),
        ("return datetime.now()", "datetime.datetime.now"),
        ("return dt.datetime.now(dt.UTC)", "datetime.datetime.now"),
        ("return date.today()", "datetime.date.today"),
        ("return uuid.uuid4().hex", "uuid.uuid4"),
        ("return new_id()", "uuid.uuid4"),
        ("return draw()", "random.random"),
        ("return choice('ab')", "random.choice"),
        ("return [random.randint(0, 9) for _ in 'ab']", "random.randint"),
        ("return sorted('ab', key=lambda _: random.random())", "random.random"),
        ("return secrets.token_hex()", "secrets.token_hex"),
        ("return secrets.choice('ab')", "secrets.choice"),
        ("return time.localtime().tm_year", "time.localtime()"),
        ("return time.strftime('%Y')", "time.strftime()"),
        ("return random.Random().random()", "random.Random()"),
        ("import numpy as np; return np.random.default_rng()", "numpy.random.default_rng()"),
        ("return os.urandom(1)", "os.urandom"),
        ("import time as clock; return clock.time()", "time.time"),
        ("from uuid import uuid1, uuid5; return uuid5", "uuid.uuid1"),
        ("from datetime import datetime as d; return d.now()", "datetime.datetime.now"),
        ("import numpy.random; return numpy.random.rand()", "numpy.random.rand"),
        ("import os.path; return os.urandom(1)", "os.urandom"),
    ],
)
def test_a_clock_or_a_draw_is_refused(connect, log_with, body, named):
    client = connect()
    log = client.object("log", log_with(body))
    revision = client.status().revision
    with pytest.raises(coterie.ConfigError, match=rf"Log.add uses {re.escape(named)},.*check_methods=False"):
        log.add()
    assert client.status().revision == revision
    assert log.age() > 0


@pytest.mark.parametrize(
    "body",
    [
        "return self.rng.random()",
        "return random.Random(7).choice('ab')",
        "return self.time.year",
        "time = datetime(2020, 1, 1); return time.time()",
        "return datetime.fromtimestamp(86400).time()",
        "return time.strftime('%Y', time.gmtime(0))",
        "return time.strftime('%Y', (2020, 1, 1, 0, 0, 0, 0, 1, 0))",
        "import numpy as np; return np.random.default_rng(1).random()",
        "return uuid.uuid5(uuid.NAMESPACE_DNS, 'a')",
        "return secrets.compare_digest('a', 'a')",
    ],
)
def test_a_deterministic_neighbor_is_accepted(connect, log_with, body):
    kind = log_with(body)
    assert connect().object("log", kind).add() == kind().add()


def test_an_accepted_call_is_replayed_by_a_process_that_would_refuse_it(connect, log_with):
    kind = log_with("self.values.append(time.time() > 0)")
    other = connect().object("log", kind)
    connect().object("log", kind, check_methods=False).add()
    assert other.values == connect().object("log", kind).values == [True]
