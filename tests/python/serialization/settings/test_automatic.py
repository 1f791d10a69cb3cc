"""Jobs and joblib's calls see the plain data that the program has changed, and share none of its connections."""

from __future__ import annotations

import json
import re
from typing import NamedTuple

import pytest

from support.programs import read_program, run_python
from support.serialization.settings_programs import RUNNERS, install, run_program

pytestmark = pytest.mark.slow

CACHED = read_program(__file__, "cached_config.py")
SAME = "as in the program"


class Case(NamedTuple):
    """A module, what the program does to it under the name `it`, and an expression that workers evaluate in it."""

    module: str
    change: str
    expression: str
    expected: object = SAME
    warns: bool = False


PLAN = "class Plan:\n def __init__(self, price): self.price = price\nFREE, PAID = Plan(0), Plan(9)\n"
CONNECT = "db = None\nready = False\ndef connect():\n global db, ready\n db = sqlite3.connect(':memory:')\n ready = True"
ONCE = "{0} = False\ndef once():\n global {0}\n if not {0}: {1}; {0} = True"
THREAD = "threading.Thread(target=setattr, args=(sys, __name__, 1)).run()"
SESSION = "import sqlalchemy as sa, sqlalchemy.orm as orm\nA = 1\nS = orm.scoped_session(orm.sessionmaker(sa.create_engine('sqlite://')))"


def guard_setup(state, test, mark):
    """Return a case in which a worker must run a set-up exactly once, and still get a setting."""
    once = f"def once():\n global flag\n if {test}: return\n L.append(1); {THREAD}; {mark}"
    return Case(
        f"A, L = 1, []\n{state}\n{once}", "it.once(); it.A = 2", "once(), getattr(sys, __name__), A, L"
    )


CASES = {
    "circle_a": Case("import circle_b\nA = 1", "it.A = 2", "A"),
    "circle_b": Case("import circle_a\nB = 1", "it.B = 2", "B, circle_a.A"),
    "stream": Case("O = None", "it.O = argparse.Namespace(n=2, out=sys.stdout)", "O.n, O.out is sys.stdout"),
    "nested_table": Case("T = {n: [n] for n in range(100)}\nROW = T[1]", "it.ROW.append(2)", "T[1], ROW"),
    "made_by_new": Case(
        "class C:\n one = None\n def __new__(cls):\n  if cls.one is None: cls.one = super().__new__(cls); cls.one.fee = 1\n  return cls.one",
        "it.C().fee = 2",
        "C().fee",
    ),
    "once_by_bool": guard_setup("flag = False", "flag", "flag = True"),
    "once_by_pid": guard_setup("flag = None", "flag == os.getpid()", "flag = os.getpid()"),
    "once_by_counter": guard_setup("flag = 0", "flag > 0", "flag += 1"),
    "once_by_key": guard_setup("flag = {}", "flag.get('k')", "flag['k'] = 1"),
    "once_by_set": guard_setup("flag = set()", "'k' in flag", "flag.add('k')"),
    "once_by_class": guard_setup("class C: on = False", "C.on", "C.on = True"),
    "flags": Case("on = False\nD = {}", "", "1"),
    "once_by_module": guard_setup("import flags", "flags.on", "flags.on = True"),
    "once_by_import": guard_setup("from flags import D", "'k' in D", "D['k'] = 1"),
    "once_by_method": Case(
        f"class C:\n up = False\n def once(self):\n  if not self.up: self.go()\n def go(self): {THREAD}; self.up = True\nc = C()",
        "it.c.once()",
        "c.once(), getattr(sys, __name__)",
    ),
    "once_by_result": Case(
        "on = None\ndef once():\n global on\n if not on: on = vars(sys).pop('a', 1)",
        "it.once()",
        "globals()['on']",
        None,
    ),
    "lazy_setting": Case(
        "C = None\ndef get():\n global C\n if C is None: C = argparse.Namespace()\n return C",
        "it.get().a = 2",
        "get()",
    ),
    "database": Case(CONNECT, "", "1"),
    "once_elsewhere": Case(
        "import database\n" + ONCE.format("done", "database.connect()"),
        "it.once()",
        "once(), bool(database.db)",
    ),
    "setting_behind_flag": Case(
        f"A = on = 0\ndef start(a):\n global A, on\n if not on: A = a; {THREAD}; on = 1",
        "it.start(2)",
        "A",
        0,
        warns=True,
    ),
    "tested_setting": Case("A = 1\ndef put(a):\n global A\n if A != a: A = int(a)", "it.put(2)", "A"),
    "reconfigured": Case(
        SESSION, "it.A = 2; it.S.configure(bind=it.sa.create_engine('sqlite:///b'))", "A", 1, warns=True
    ),
    "only_used": Case(SESSION, "it.A = 2; it.S.scalar(it.sa.text('select 1'))", "A"),
    "by_property": Case(
        "import httpx\nc = httpx.Client()", "it.c.base_url = 'http://127.0.0.1'", "c.base_url"
    ),
    **{
        f"lazy_generator_{index}": Case(
            f"A, R = 1, None\ndef get():\n global R\n if R is None: R = {value}",
            "it.get(); it.A = 2",
            "A, R",
            (2, None),
        )
        for index, value in enumerate(
            ["random.Random()", "(random.Random(),)", "argparse.Namespace(r=random.Random(), n=1)"]
        )
    },
    "rebound": Case("A = 0\nB = int(os.environ.get('B', 1))", "it.A = 2; it.B = 3; it.C = 4", "A, B, C"),
    "by_setattr": Case("A = int('1')", "setattr(it, 'A', 2)", "A"),
    "in_place": Case(
        "D = {'a': [1], 'b': 2, 'c': {1}}\ndef get(d=D, a=D['a'], c=D['c']): return d, a, c",
        "it.D['a'].append(2); del it.D['b']; it.D['c'].add(2)",
        "get()",
    ),
    "imported_by_name": Case("import in_place\nfrom in_place import D", "", "D, D is in_place.D"),
    "imported_before_the_change": Case("from rebound import A", "", "A"),
    "former_alias": Case("DEFAULT = {'a': 1}\nNOW = DEFAULT", "it.NOW = {'a': 2}", "DEFAULT, NOW"),
    "other_constant": Case(PLAN + "NOW = FREE", "it.NOW = it.PAID", "NOW is PAID, FREE.price"),
    "constant_in_list": Case(
        PLAN + "ON = [FREE]", "it.ON.insert(0, it.PAID)", "ON == [PAID, FREE], FREE.price"
    ),
    "constant_in_set": Case(PLAN + "ON = {FREE}", "it.ON.add(it.PAID)", "ON == {PAID, FREE}"),
    "constant_as_key": Case(PLAN + "OFF = {FREE: 0}", "it.OFF[it.PAID] = 5", "OFF.get(FREE), OFF.get(PAID)"),
    "constant_in_tuple": Case(PLAN + "ON = ()", "it.ON = (it.PAID,)", "PAID in ON"),
    "sentinel": Case("A, B = object(), object()\nNOW = A", "it.NOW = it.B", "NOW is B, A is B"),
    "namespace": Case("ARGS = None", "it.ARGS = argparse.Namespace(out=pathlib.Path('a'), n=[1])", "ARGS"),
    "slotted": Case("@dataclasses.dataclass(slots=True)\nclass C: a: int = 1\nc = C()", "it.c.a = 2", "c"),
    "frozen": Case(
        "@dataclasses.dataclass(frozen=True)\nclass C: a: int\nc = d = C(1)", "it.c = it.C(2)", "c, d"
    ),
    "model": Case("import pydantic\nclass C(pydantic.BaseModel): a: int = 1\nc = C()", "it.c.a = 2", "c"),
    "class_attribute": Case("class C:\n a = 1\n _b = []", "it.C.a = 2; it.C._b.append(3)", "C.a, C._b"),
    "member": Case("class M(enum.Enum): A, B = 1, 2\nNOW = M.A", "it.NOW = it.M.B", "NOW is M.B, M.A"),
    "values": Case("A = B = None", "it.A = re.compile('a'); it.B = decimal.Decimal(2)", "A, B"),
    "ini_file": Case("P = configparser.ConfigParser()", "it.P.read_string('[a]\\nb=1')", "P['a']['b']"),
    "counted": Case("D = collections.defaultdict(list)", "it.D['a'].append(1)", "D"),
    "dict_subclass": Case(
        "class C(dict): __getattr__ = dict.__getitem__\nc = C(a=1)", "it.c['a'] = 2", "c.a"
    ),
    "beside_a_lock": Case(
        "class C:\n def __init__(self): self.lock, self.a = threading.Lock(), 1\nc = C()", "it.c.a = 2", "c.a"
    ),
    "with_a_cycle": Case("class C: pass\nc = None", "it.c = it.C(); it.c.me = [it.c]", "c.me[0] is c"),
    "function": Case(
        "def f(): return 1\ndef g(): return 2\nh = f", "it.h = it.g; it.f = lambda: 3", "f(), h()"
    ),
    "closure": Case("def make(d): return (lambda: d), d.update\nget, put = make({})", "it.put(a=1)", "get()"),
    "cached_object": Case("@functools.cache\ndef get(): return {'a': 1}", "it.get()['a'] = 2", "get()"),
    "context": Case("import contextvars\nV = contextvars.ContextVar('v')", "it.V.set(2)", "V.get()"),
    "session": Case("import requests\ns = requests.Session()", "it.s.headers['A'] = 'b'", "s.headers['a']"),
    "table": Case("T = None", "it.T = dict.fromkeys(range(500_000))", "len(T)"),
    "unchanged_table": Case(
        "T = [{'a' * 999, 'b', str(n)} for n in range(2000)]\nA = 1", "it.A = 2", "len(T), A"
    ),
    "random_table": Case("T = [os.urandom(999) for _ in range(2000)]\nA = 1", "it.A = 2", "A"),
    "matrix": Case("import numpy\nM = numpy.zeros(500_000)", "it.M[77] = 1", "M.sum()"),
    "environment": Case("", "os.environ['SHOP'] = 'a'", "os.environ['SHOP']"),
    "precision": Case("", "decimal.getcontext().prec = 3", "decimal.Decimal(1) / 3"),
    "level": Case("", "logging.getLogger('a').setLevel(10)", "logging.getLogger('a').level"),
    "installed": Case(
        "import vendor", "import vendor; vendor.key = 1; vendor.configure(2)", "vendor.key, vendor._mode"
    ),
    "own_pid": Case("PID, A = os.getpid(), 1", "it.A = 2", "PID == os.getpid(), A", (True, 2)),
    "own_pid_in_dict": Case("D = {'pid': os.getpid()}", "it.D['a'] = 2", "D['pid'] == os.getpid(), D['a']"),
    "own_name": Case(
        "def name():\n text = uuid.uuid4().hex\n return text\nNAME = name()\nfrom own_pid import PID as P",
        "it.THEIRS = it.NAME",
        "NAME != THEIRS, P == os.getpid()",
        (True, True),
    ),
    "own_generator": Case(
        "R = random.Random()", "it.THEIRS = it.R.getstate()", "R.getstate() != THEIRS", True
    ),
    "chosen_seed": Case("SEED = time.time_ns()", "it.SEED = 42", "SEED"),
    "own_connection": Case("db = sqlite3.connect(':memory:')\nA = 1", "it.A = 2", "A"),
    "connection_on_demand": Case(
        "db = None\ndef get():\n global db\n if db is None: db = sqlite3.connect(':memory:')",
        "it.get()",
        "db",
        None,
    ),
    "lazy_client": Case(
        "class C:\n db = None\n def get(self): self.db = self.db or sqlite3.connect('')\nclient = C()",
        "it.client.get()",
        "client.db",
        None,
    ),
    "user_of_lazy_client": Case("from lazy_client import client\nA = 1", "it.A = 2", "A"),
    "flag_and_connection": Case(CONNECT, "it.connect()", "ready, db", (False, None), warns=True),
    "flag_of_another_module": Case(
        "from connection_on_demand import get\n" + ONCE.format("done", "get()"),
        "it.once()",
        "globals()['done']",
        False,
    ),
    "flag_of_a_library": Case(ONCE.format("_done", "sys.marker = 1"), "it.once()", "once(), sys.marker"),
    "flag_of_plain_data": Case("L = []\n" + ONCE.format("_done", "L.append(1)"), "it.once()", "once(), L"),
    "other_connection": Case("db = sqlite3.connect('')", "it.db = sqlite3.connect('b')", "1", warns=True),
    "reconnected": Case(CONNECT + "\ndb = sqlite3.connect('a')", "it.connect()", "ready", False, warns=True),
    "initialized": Case(CONNECT + "\nA = 1", "it.connect(); it.A = 2", "ready, bool(db), A"),
    "too_large": Case("A = 1\nB = b''", "it.A = 2; it.B = bytes(65 << 20)", "A, B", (1, b""), warns=True),
}


def test_workers_see_each_kind_of_setting_or_the_program_is_warned(runner, tmp_path):
    install(tmp_path, "vendor.py", "key = _mode = None\ndef configure(mode):\n global _mode\n _mode = mode")
    modules = {name: f"{case.module}\ndef look(): return {case.expression}" for name, case in CASES.items()}
    definitions = f"""
import json, {", ".join(CASES)}
begin = initialized.connect
def attempt(name):
    try: return repr(__import__(name).look())
    except Exception as error: return f"{{error!r}} in {{os.getpid()}}"
def look(): return {{name: attempt(name) for name in {[*CASES]}}}
"""
    changes = "\n".join(
        case.change.replace("it.", f"{name}.").replace("(it,", f"({name},") for name, case in CASES.items()
    )
    output, errors = run_program(
        tmp_path, runner, definitions, f"{changes}\nprint(json.dumps([run(), look()]))", **modules
    )
    theirs, ours = json.loads(output)
    assert theirs == {
        name: ours[name] if it.expected is SAME else repr(it.expected) for name, it in CASES.items()
    }
    warned = {name for name in CASES if f"module {name}," in errors}
    assert warned == {name for name, case in CASES.items() if case.warns}, errors
    assert errors.count("RuntimeWarning:") == len(warned), errors


def test_a_setting_may_change_between_two_runs(runner, tmp_path):
    main = """
        import shop
        for rate in (2, 3, 1):
            shop.RATE = rate
            shop.OPTIONS.clear()
            shop.OPTIONS[rate] = os.environ["RATE"] = str(rate)
            print(run())
    """
    look = "def look():\n import shop\n return f\"{shop.RATE} {shop.OPTIONS} {os.environ['RATE']}\""
    outputs = run_program(tmp_path, runner, look, main, shop="RATE = 1\nOPTIONS = {}")
    assert outputs == ("2 {2: '2'} 2\n3 {3: '3'} 3\n1 {1: '1'} 1\n", "")


@pytest.mark.parametrize("place", ["table", "State.table", "STATE['table']"])
def test_what_the_calls_create_at_first_use_does_not_outlive_a_setting(place, tmp_path):
    shop = f"""
RATE, table, STATE = 1, None, {{"table": None}}
class State: table = None
def look():
    global table
    if {place} is None: {place} = [RATE]
    return {place}[0]
"""
    main = "for shop.RATE in (2, 3): print({run() for _ in range(4)})"
    outputs = run_program(tmp_path, "joblib", "import shop\nfrom shop import look", main, shop=shop)
    assert outputs == ("{2}\n{3}\n", "")


def test_a_change_to_a_model_that_another_module_has_imported_gets_no_warning(tmp_path):
    config = "import pydantic\nclass Model(pydantic.BaseModel): rate: int = 1\nsettings = Model()"
    shop = "from config import settings\ndef look(): return settings.rate"
    main = "config.settings.rate = 2\nprint(run())"
    outputs = run_program(
        tmp_path, "joblib", "import config\nfrom shop import look", main, config=config, shop=shop
    )
    assert outputs == ("2\n", "")


def test_workers_see_the_globals_that_the_script_creates_under_its_guard(runner, tmp_path):
    definitions = (
        "class Rule: size = 1\ndef look(): return f'{arguments.n} {rule.size} {late()} {math.floor(4.5)}'"
    )
    main = """
        import math
        arguments = argparse.Namespace(n=1)
        rule = Rule()
        Rule.size = 2
        def late(): return 3
        with open("unused", "w") as file:
            print(run())
    """
    assert run_program(tmp_path, runner, definitions, main) == ("1 2 3 4\n", "")


def test_a_function_of_a_submodule_may_configure_a_librarys_object(runner, tmp_path):
    install(tmp_path, "web.py", "class App:\n def __init__(self): self.config = {}\n def close(self): pass")
    (tmp_path / "shop").mkdir()
    site = {"shop/site": "import web\napp = web.App()\ndef set_up(): app.config.update(rate=2)"}
    look = "import shop.site\ndef look(): return shop.site.app.config"
    assert run_program(tmp_path, runner, look, "shop.site.set_up(); print(run())", **site) == (
        "{'rate': 2}\n",
        "",
    )


def test_a_large_program_learns_once_how_to_skip_the_comparison(tmp_path):
    large = "globals().update({f'A{n}': n for n in range(6000)})"
    _, errors = run_program(tmp_path, "joblib", "import large\ndef look(): pass", "run(); run()", large=large)
    assert errors.count("settings=False") == 1


def test_copies_that_cost_more_than_the_calls_get_one_warning(tmp_path):
    main = """
        for _ in range(12):
            model.HISTORY.extend(map(str, range(60_000)))
            run()
    """
    _, errors = run_program(
        tmp_path, "joblib", "import model\ndef look(): model.A", main, model="A, HISTORY = 1, []"
    )
    assert errors.count("RuntimeWarning") == errors.count("The largest is model.HISTORY.") == 1


def test_a_failure_of_the_analysis_is_a_warning(runner, tmp_path):
    chain = "def build(query): query" + ".where()" * 700
    output, errors = run_program(
        tmp_path, runner, "import chain\ndef look(): return 1", "print(run())", chain=chain
    )
    assert (output, errors.count("analysis has failed (RecursionError")) == ("1\n", 1)


def test_reading_a_cached_property_of_a_librarys_object_is_no_change(runner, tmp_path):
    graph = "import functools\nclass Graph:\n def __init__(self): self.nodes = list(range(500_000))\n"
    install(tmp_path, "graphs.py", graph + " @functools.cached_property\n def view(self): return [self]")
    look = "import roads\ndef look(): return [roads.A, len(roads.G.view)]"
    roads = "import graphs\nA, G = 1, graphs.Graph()"
    assert run_program(tmp_path, runner, look, "roads.A = 2; look(); print(run())", roads=roads) == (
        "[2, 1]\n",
        "",
    )


def test_a_cached_property_that_differs_gets_one_warning_whose_advice_works(runner, tmp_path):
    main = """
        default = look()
        print(run() == default)
        print("so far no warning", file=sys.stderr)
        for owner, name, value in [(config.cfg, "output", pathlib.Path("chosen")), (config.cfg.limits, "rows", 7)]:
            setattr(owner, name, value)
        dict.update(config.cfg.params["tree"], depth=7)
        config.np.put(config.cfg.weights, 0, 7)
        list.append(config.FROZEN[0].hosts, "b")
        print(run() == default, run(settings=["config.cfg", "config.FROZEN"]) == look())
    """
    definitions = "import config\ndef look(): return config.look()"
    output, errors = run_program(tmp_path, runner, definitions, main, config=CACHED)
    assert output == "True\nTrue True\n"
    assert errors.startswith("so far no warning")
    names = [f"config.cfg.{name}" for name in ("limits", "output", "params", "weights")]
    assert sorted(re.findall("computes its own (.*?), which differs", errors)) == [
        *names,
        "hosts in config.FROZEN",
    ]
    advised = set(re.findall(r"as in settings=\['(.*?)'\]", errors))
    assert advised == {"config.cfg", "config.FROZEN"}  # the names that the last run has used


def test_a_cached_property_is_not_compared_unless_both_have_computed_it(runner, tmp_path):
    definitions = "import config\ndef look(): return config.look()"
    main = "print(config.state.unused > 0); run(); run()"
    assert run_program(tmp_path, runner, definitions, main, config=CACHED) == ("True\n", "")


def test_a_change_inside_a_cached_property_warns_once_and_replaces_no_worker(tmp_path):
    definitions = "import config\ndef look(): return config.cfg.params['tree']['depth'], os.getpid()"
    main = """
        results = set()
        for depth in range(1, 6):
            dict.update(config.cfg.params["tree"], depth=depth)
            results.add(run())
        print({depth for depth, _ in results}, len(results) <= 2)
    """
    output, errors = run_program(tmp_path, "joblib", definitions, main, config=CACHED)
    assert (output, errors.count("its own config.cfg.params")) == ("{1} True\n", 1)


@pytest.mark.unix("fork")
def test_advice_to_name_settings_says_to_leave_out_fork(tmp_path):
    definitions = "import config\ndef look(): return config.cfg.params['tree']['depth']"
    main = """
        for depth in range(1, 6):
            dict.update(config.cfg.params["tree"], depth=depth)
            run(fork=True)
    """
    _, errors = run_program(tmp_path, "joblib", definitions, main, config=CACHED)
    assert errors.count("as in settings=[") == errors.count("leave out fork=True") == 1


def test_costly_restarts_get_one_warning_from_the_fifth_on(tmp_path):
    search = "HISTORY = []\ntime.sleep(0.25)\n@functools.cache\ndef look(): return 1"
    main = """
        for restarts in range(7):
            print(f"restart {restarts}", file=sys.stderr)
            run()
            search.HISTORY.append(restarts)
    """
    definitions = "import search\ndef look(): return search.look()"
    _, errors = run_program(tmp_path, "joblib", definitions, main, search=search)
    assert errors.count("RuntimeWarning:") == 1
    assert re.search(r"restart 5\n.*keep starting new workers.*as an argument.*settings=\[", errors)


def test_code_without_source_may_change_a_value_that_the_import_computes(tmp_path):
    (tmp_path / "shop.py").write_text("import os\nRATE = os.environ.get('RATE')\ndef look(): return RATE")
    code = f"import shop\nlook, begin = shop.look, int\n{RUNNERS['joblib']}\nshop.RATE = 2\nprint(run())"
    assert run_python("-c", code, cwd=tmp_path).stdout == "2\n"


def test_workers_start_clean_on_request(runner, tmp_path):
    main = """
        shop.ROWS.append(1)
        print(run(), run(settings=False))
        try: run(settings=False, fork=True)
        except coterie.ConfigError: print("refused")
    """
    outputs = run_program(
        tmp_path, runner, "import shop\ndef look(): return shop.ROWS", main, shop="ROWS = []"
    )
    assert outputs == ("[1] []\nrefused\n", "")


def test_workers_run_the_new_code_after_a_reload(runner, tmp_path):
    main = """
        import importlib
        print(run())
        pathlib.Path("shop.py").write_text("K = 50\\ndef get(): return K + 1")
        importlib.reload(shop)
        print(run())
    """
    definitions = "import shop\ndef begin(): shop.get()\ndef look(): return shop.get()"
    outputs = run_program(tmp_path, runner, definitions, main, shop="K = 1\ndef get(): return K")
    assert outputs == ("1\n51\n", "")


def test_an_installed_program_has_settings_too(runner, tmp_path):
    install(tmp_path, "shop/config.py", "RATE = 1")
    source = f"from . import config\ndef begin(): pass\ndef look(): return config.RATE\n{RUNNERS[runner]}"
    install(tmp_path, "shop/__init__.py", f"{source}\ndef main():\n config.RATE = 2\n print(run())")
    done = run_python(
        "-c", "import sys; sys.path.append('site-packages'); import shop; shop.main()", cwd=tmp_path
    )
    assert (done.stdout, done.stderr) == ("2\n", "")


@pytest.mark.requires(package="django")
@pytest.mark.parametrize("setup", ["settings.configure()", "os.environ['DJANGO_SETTINGS_MODULE'] = 'conf'"])
def test_workers_see_djangos_settings(runner, tmp_path, setup):
    shop = "from django.conf import settings\nfrom django.apps import apps\ndef look(): return [settings.RATE, apps.ready]"
    main = f"import django\n{setup}\ndjango.setup()\nsettings.RATE = 2\nprint(run())"
    outputs = run_program(
        tmp_path, runner, "from shop import look, settings", main, shop=shop, conf="RATE = 1"
    )
    assert outputs == ("[2, True]\n", "")


def test_workers_log_to_the_programs_file_in_its_format(runner, tmp_path):
    main = "logging.basicConfig(filename='log', format='<%(message)s>', level='INFO')\nrun()"
    assert run_program(tmp_path, runner, "def look(): logging.info('ran')", main) == ("", "")
    assert (tmp_path / "log").read_text().count("<ran>") == 1


@pytest.mark.unix("fork")
def test_workers_inherit_everything_on_request(runner, tmp_path):
    shop = f"{CONNECT}\ndef look(): return ready and bool(db)"
    main = "connect()\nprint(run(fork=True))"
    assert run_program(tmp_path, runner, "from shop import *", main, shop=shop) == ("True\n", "")


@pytest.mark.unix("fork")
def test_workers_are_forked_with_a_warning_if_a_module_cannot_be_imported_twice(runner, tmp_path):
    shop = "os.mkdir('once')\ndef look(): return 1"
    output, errors = run_program(tmp_path, runner, "from shop import look", "print(run(), run())", shop=shop)
    assert (output, "FileExistsError" in errors, "fork=True" in errors) == ("1 1\n", True, True)


# After one check of this process, no other is due for hours, as if the check had been very slow.
RARE_CHECKS = """
from coterie._serialization.settings import watching
watching._TIME_SHARE = 1e-9
_pid = None
def pid():
    global _pid
    if _pid is None:
        _pid = os.getpid()
    return _pid
"""


@pytest.mark.parametrize("options", ["concurrency=1", "concurrency=2, processes=1"])
def test_a_process_warns_about_its_last_job_before_it_stops(tmp_path, options):
    definitions = """
import app
jobs = []
def look():
    jobs.append(None)
    time.sleep(0.2 * len(jobs))
    if len(jobs) == 2:
        app.pid()
"""
    main = f"app.pid(); task.enqueue(); task.enqueue(); tasks.work({options}, burst=True)"
    _, errors = run_program(tmp_path, "jobs", definitions, main, app=RARE_CHECKS)
    assert errors.count("Each worker creates its own app._pid") == 1


def test_a_process_warns_right_after_its_first_job(tmp_path):
    definitions = "import app\ndef look(): app.pid(); print('a job has run', file=sys.stderr)"
    _, errors = run_program(
        tmp_path, "jobs", definitions, "app.pid(); task.enqueue(); run()", app=RARE_CHECKS
    )
    assert "Each worker creates its own app._pid" in errors.split("a job has run")[1]
