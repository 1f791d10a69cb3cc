"""With ``settings=[…]``, jobs and joblib's calls get exactly the named modules and globals."""

import re

import joblib
import pytest

import coterie
from coterie.joblib import CoterieBackend
from coterie.tasks import Tasks
from support.programs import read_program
from support.serialization.settings_programs import install, run_program

CONFIG = read_program(__file__, "named_config.py")


@pytest.mark.slow
@pytest.mark.ci
def test_workers_get_the_named_settings_and_no_others(runner, tmp_path):
    look = """
import config, flags, other
def look():
    values = config.PLAN is config.PAID, config.FREE.price, config.DEFAULTS, config.OPTIONS, config.hosts()
    values += config.Limits.rows, config.RUN, config.RANDOM.random(), config.SESSION.headers["A"], config.KEY()
    return repr(values), flags.DRY_RUN, flags.OTHER, other.RATE, os.environ["SHOP"], decimal.getcontext().prec
"""
    main = """
        config.PLAN = config.PAID
        config.OPTIONS = {"rate": 2}
        config.HOSTS.append("b")
        config.Limits.rows = 2
        config.SESSION.headers["A"] = "b"
        config.KEY = lambda: 2
        flags.DRY_RUN = flags.OTHER = True
        other.RATE = decimal.getcontext().prec = 2
        os.environ["SHOP"] = "a"
        values, *others = run(settings=["config", "config.RANDOM", "flags.DRY_RUN"])
        print(values == look()[0] or values, others)
    """
    flags = "DRY_RUN = OTHER = False\nlock = threading.Lock()"
    output, errors = run_program(tmp_path, runner, look, main, config=CONFIG, flags=flags, other="RATE = 1")
    assert output == "True [True, False, 1, 'a', 2]\n"
    assert not errors


@pytest.mark.slow
def test_a_named_global_does_not_overwrite_the_object_that_it_held(runner, tmp_path):
    look = (
        "import config\ndef look(): return [config.PLAN is config.PAID, config.FREE.price, config.DEFAULTS]"
    )
    main = """
        config.PLAN = config.PAID
        config.OPTIONS = {"rate": 2}
        print(run(settings=["config.PLAN", "config.OPTIONS"]))
    """
    assert run_program(tmp_path, runner, look, main, config=CONFIG) == ("[True, 0, {'rate': 1}]\n", "")


@pytest.mark.slow
def test_a_subclass_of_a_container_is_filled_for_all_that_hold_it(tmp_path):
    config = """
class Options(dict):
    def __setitem__(self, key, value): super().__setitem__(key, value + 1)
class Attributes(dict):
    def __init__(self, **items): super().__init__(items); self.__dict__ = self
class Hosts(list): pass
class Ordered(collections.OrderedDict): pass
A, B, C, D = Options(rate=1, old=1), Attributes(rate=1), Hosts("a"), Ordered(a=1, b=2)
A.old = C.port = 1
def look(a=A, b=B, c=C, d=D): return repr([a, vars(a), b, b.rate, c, c.port, list(d.items()), a is A])
"""
    main = """
        config.A["rate"] = config.A.new = config.B.rate = config.C.port = 2
        del config.A["old"], config.A.old
        config.C.append("b")
        config.D.move_to_end("a")
        values = run(settings=["config"])
        print(values == look() or values)
    """
    definitions = "import config\nfrom config import look"
    assert run_program(tmp_path, "joblib", definitions, main, config=config) == ("True\n", "")


@pytest.mark.slow
def test_other_names_keep_the_old_object_only_if_the_program_has_replaced_it(runner, tmp_path):
    config = "A, B, C, D = ({'n': n} for n in range(4))\nPROFILES = {'dev': {'n': 4}, 'live': {'n': 5}}\nNOW = PROFILES['dev']"
    shop = """
import config
from config import A, B
class Cart: options = config.C
last = config.PROFILES["dev"]
def look(d=config.D): return repr([A, B, Cart.options, d, config.PROFILES, config.A, config.C, config.D, config.NOW])
"""
    main = """
        config.A, config.C, config.D = {"n": 6}, {"n": 7}, {"n": 8}
        config.B["n"] = 9
        config.NOW = sys.modules["shop"].last = config.PROFILES["live"]
        values = run(settings=[f"config.{name}" for name in ("A", "B", "C", "D", "NOW")])
        print(values == look() or values)
    """
    outputs = run_program(tmp_path, runner, "from shop import config, look", main, config=config, shop=shop)
    assert outputs == ("True\n", "")


@pytest.mark.slow
def test_a_module_includes_the_object_behind_a_cached_getter(runner, tmp_path):
    config = """
RATE = 1
@functools.cache
def get(): return argparse.Namespace(size=1)
@functools.cache
def double(): return 2 * RATE
"""
    look = "import config\ndef look(): return [config.get().size, config.double()]"
    main = "config.RATE = config.get().size = 3\nlook()\nprint(run(settings=['config']))"
    assert run_program(tmp_path, runner, look, main, config=config) == ("[3, 6]\n", "")


@pytest.mark.slow
def test_an_object_that_is_imported_from_a_library_is_no_setting(runner, tmp_path):
    install(
        tmp_path,
        "logs/core.py",
        "import threading\nclass Log:\n def __init__(self): self.lock = threading.Lock()",
    )
    install(tmp_path, "logs/__init__.py", "from .core import Log\nlogger = Log()")
    config = "from logs import logger, logger as log\nZONE = None"
    look = "import config, datetime\ndef look(): return str(config.ZONE)"
    main = "config.ZONE = datetime.UTC\nprint(run(settings=['config']))"
    assert run_program(tmp_path, runner, look, main, config=config) == ("UTC\n", "")


@pytest.mark.slow
def test_restarts_that_cost_more_than_the_calls_get_one_warning(tmp_path):
    config = "RATE = 0\ntime.sleep(0.25)"
    main = "for config.RATE in range(5): run(settings=['config'])"
    _, errors = run_program(tmp_path, "joblib", "import config\ndef look(): config.RATE", main, config=config)
    assert errors.count("RuntimeWarning") == errors.count("starts new workers") == 1


@pytest.mark.slow
def test_named_settings_are_current_at_any_size(runner, tmp_path):
    look = "def look():\n import config\n return [config.PRICES[15_001], config.BLOB[-7]]"
    main = """
        import config
        config.BLOB = bytearray(65 << 20)
        for value in (2, 3):
            config.PRICES[15_001] = config.BLOB[-7] = value
            print(run(settings=["config"]))
    """
    outputs = run_program(tmp_path, runner, look, main, config="PRICES = dict.fromkeys(range(20_000), 1)")
    assert outputs == ("[2, 2]\n[3, 3]\n", "")


@pytest.mark.slow
def test_workers_are_replaced_only_when_a_named_setting_changes(tmp_path):
    look = "import config\ndef look(): return config.get(), os.getpid()"
    main = """
        def sweep(rate):
            config.RATE = rate
            return {run(settings=["config"]) for _ in range(4)}
        for results in map(sweep, (2, 3)): print({rate for rate, _ in results}, len(results) <= 2)
    """
    config = "RATE = 1\n@functools.cache\ndef get(): return RATE"
    assert run_program(tmp_path, "joblib", look, main, config=config) == ("{2} True\n{3} True\n", "")


@pytest.mark.slow
def test_an_import_adds_to_a_named_setting_once(runner, tmp_path):
    modules = {"config": "NAMES = []", "plugin": "import config\nconfig.NAMES.append('VAT')"}
    look = "import config\ndef look():\n import plugin\n return config.NAMES"
    assert run_program(
        tmp_path, runner, look, "import plugin\nprint(run(settings=['config']))", **modules
    ) == ("['VAT']\n", "")


@pytest.mark.slow
def test_the_script_and_installed_libraries_have_named_settings_too(runner, tmp_path):
    install(tmp_path, "vendor.py", "key = None")
    look = "import vendor\nRATE = 1\ndef look(): return [RATE, vendor.key]"
    main = "RATE = vendor.key = 2\nprint(run(settings=['__main__.RATE', 'vendor.key']))"
    assert run_program(tmp_path, runner, look, main) == ("[2, 2]\n", "")


@pytest.mark.slow
def test_no_module_is_read_for_named_settings(runner, tmp_path):
    look = """
import config
def refuse(event, arguments):
    if event == "open" and arguments[0] == config.__file__: print("read")
sys.addaudithook(refuse)
def look(): return config.RATE
"""
    main = "config.RATE = 2\nprint(run(settings=['config']))"
    assert run_program(tmp_path, runner, look, main, config="RATE = 1") == ("2\n", "")


@pytest.mark.slow
def test_a_setting_that_cannot_be_pickled_is_refused(runner, tmp_path):
    main = """
        for name in ("config", "config.STATE"):
            try: run(settings=[name])
            except coterie.ConfigError as error: print(error)
        print(run(settings=["config.RATE"]))
    """
    config = "RATE = 1\nSTATE = {'lock': threading.Lock()}"
    output, _ = run_program(tmp_path, runner, "import config\ndef look(): return 1", main, config=config)
    assert output.count("config.STATE cannot be pickled, because of an object of _thread.lock") == 2
    assert output.endswith("\n1\n")


@pytest.mark.slow
def test_a_name_that_selects_nothing_is_refused_unless_a_submodule_is_named(runner, tmp_path):
    install(
        tmp_path, "shop/__init__.py", "import logging\n__version__ = '1'\nlog = logging.getLogger(__name__)"
    )
    install(tmp_path, "shop/config.py", "RATE = 1")
    look = "from shop import config\ndef look(): return config.RATE"
    main = """
        config.RATE = 2
        run(settings=["shop.log"])
        print(run(settings=["shop", "shop.config"]), run(settings=["shop", "shop.config.RATE"]))
        for name in ("shop", "helpers"):
            try: run(settings=[name])
            except coterie.ConfigError as error: print(error)
    """
    output, errors = run_program(tmp_path, runner, look, main, helpers="def add(): pass")
    assert output.startswith("2 2\n")
    assert "'helpers', which has no data to copy" in output
    assert re.search(r"'shop', which has no data to copy.*: shop\.config\.\n", output)
    assert not errors


@pytest.mark.slow
def test_a_generator_is_refused_unless_it_is_named_itself(runner, tmp_path):
    config = """
import numpy
RATE = 1
rng = alias = random.Random()
choice = rng.choice
STREAMS = {"a": (numpy.random.default_rng(),)}
class Sampler: rng = numpy.random.RandomState()
@functools.cache
def get(): return argparse.Namespace(rng=random.Random())
get()
"""
    main = """
        try: run(settings=["config"])
        except coterie.ConfigError as error: print(error, file=sys.stderr)
        names = [f"config.{name}" for name in ("choice", "rng", "STREAMS", "Sampler", "get")]
        print(run(settings=["config", *names]) == config.rng.getstate()[1][1])
        run(settings=["config.RATE"])
    """
    look = "import config\ndef look(): return config.rng.getstate()[1][1]"
    output, errors = run_program(tmp_path, runner, look, main, config=config)
    assert output == "True\n"
    names = re.findall(r"config\.(\w+)", errors)
    assert sorted(names) == ["STREAMS", "Sampler", "alias", "choice", "get", "rng"]
    assert errors.startswith("all workers would draw the same random numbers")


@pytest.mark.slow
def test_functions_of_the_global_generators_draw_other_numbers_in_each_worker(runner, tmp_path):
    config = "from random import choice, random\nfrom numpy.random import normal\nDRAWS = [normal]"
    look = "import config\ndef look(): return config.random(), config.choice(range(2**60)), config.normal()"
    main = """
        first = run(settings=["config"])
        config.RATE = 2  # starts new workers
        print(set(first) & set(run(settings=["config"])))
    """
    assert run_program(tmp_path, runner, look, main, config=config) == ("set()\n", "")


@pytest.mark.slow
def test_a_setting_that_a_worker_cannot_take_over_is_refused(runner, tmp_path):
    config = "import numpy\n@functools.cache\ndef rng(): return numpy.random.default_rng(1)"
    look = "import config\ndef look(): return config.rng().random()"
    main = """
        look()
        try: run(settings=["config.rng"])
        except coterie.ConfigError as error: print(error)
    """
    assert "cannot get a copy of config.rng" in run_program(tmp_path, runner, look, main, config=config)[0]


def call_joblib(**options):
    joblib.Parallel(2, backend=CoterieBackend(**options))([joblib.delayed(abs)(1)])


def call_work(**options):
    with coterie.connect("memory:") as client:
        Tasks("shop", client).work(burst=True, **options)


@pytest.mark.parametrize("call", [call_joblib, call_work])
@pytest.mark.parametrize(
    "name", ["no_such_module", "json.NO_SUCH_GLOBAL", "json.JSONEncoder.item_separator", "", pytest]
)
def test_an_unknown_name_is_refused(call, name):
    with pytest.raises(coterie.ConfigError, match=r"settings (takes )?names"):
        call(settings=[name])


@pytest.mark.parametrize("call", [call_joblib, call_work])
def test_forked_workers_take_no_names(call):
    with pytest.raises(coterie.ConfigError, match="inherit all settings"):
        call(settings=["json"], fork=True)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ENABLED MODE NESTED QUEUE QUOTE GRAPH", ""], ids=["globals", "module"])
def test_a_named_value_holds_the_workers_own_constants(runner, tmp_path, names):
    look = """
import plans, shop
def look():
    import late
    from shop import ENABLED, PAID
    zone, registered, tiered, tier, missing, (marker,) = plans.NESTED[PAID]
    return [
        ENABLED is plans.ENABLED == {plans.FREE, PAID}, PAID.price == 10, PAID.group is ENABLED,
        plans.MODE[0] is plans.ON, zone is plans.NORTH, zone.plan is PAID, registered is plans.REGISTRY[1500],
        tiered is plans.BY_TIER[tier], missing is dataclasses.MISSING, marker is late.MARKER,
        plans.QUEUE[0] is plans.FREE, plans.FREE.price == 0, plans.QUOTE.total == 5, plans.QUOTE.rates is plans.RATES,
        all(node.links[0] is plans.GRAPH[node.price - 1] for node in plans.GRAPH),
    ]
"""
    main = f"""
        import late
        shop.ENABLED.add(plans.PAID)
        plans.PAID.price, plans.PAID.group = 10, plans.ENABLED
        plans.CURRENT = plans.PAID
        plans.MODE = (plans.ON,)
        held = plans.NORTH, plans.REGISTRY[1500], plans.BY_TIER[plans.Tier.HIGH], plans.Tier.HIGH, dataclasses.MISSING
        plans.NESTED = {{plans.PAID: (*held, frozenset([late.MARKER]))}}
        plans.QUEUE.append(plans.FREE)
        plans.RATES["a"] = 5
        plans.QUOTE = plans.Quote(plans.RATES)
        plans.GRAPH = [plans.Plan(number) for number in range(30)]
        for node in plans.GRAPH: node.links = [plans.GRAPH[node.price - 1]]
        print(run(settings=["plans." + name for name in {names!r}.split()] or ["plans"]))
    """
    plans = read_program(__file__, "named_plans.py")
    modules = {"plans": plans, "late": "MARKER = object()", "shop": "from plans import ENABLED, PAID"}
    outputs = run_program(tmp_path, runner, look, main, **modules)
    assert outputs == (f"{[True] * 15}\n", "")


@pytest.mark.slow
def test_a_change_of_a_held_constant_reaches_the_next_call(runner, tmp_path):
    look = "import plans\ndef look(): return [each.price for each in plans.ENABLED if each is plans.FREE]"
    main = "for plans.FREE.price in (1, 2): print(run(settings=['plans.ENABLED']))"
    plans = read_program(__file__, "named_plans.py")
    assert run_program(tmp_path, runner, look, main, plans=plans) == ("[1]\n[2]\n", "")


@pytest.mark.slow
def test_mpmaths_precision_arrives_whole(runner, tmp_path):
    look = "def look():\n from mpmath import mp\n return [mp.dps, str(mp.mpf(1) / 3)]"
    main = "import mpmath\nfor mpmath.mp.dps in (30, 20): print(run(settings=[]))"
    assert run_program(tmp_path, runner, look, main) == (f"[30, '0.{'3' * 30}']\n[20, '0.{'3' * 20}']\n", "")


@pytest.mark.slow
def test_a_pool_refuses_a_held_sentinel_that_has_taken_the_name_of_another(tmp_path):
    marks = "CURRENT, NEW = object(), object()\nSEEN = set()\ndef look(): return NEW in SEEN"
    main = """
        import multiprocessing
        marks.CURRENT = marks.NEW
        marks.SEEN.add(marks.NEW)
        for names in (["marks.SEEN"], ["marks.SEEN", "marks.CURRENT"]):
            try:
                with coterie.Pool(1, settings=names, context=multiprocessing.get_context("spawn")) as pool:
                    print(pool.apply(marks.look))
            except coterie.ConfigError as error: print(error)
    """
    output, _ = run_program(tmp_path, "joblib", "import marks", main, marks=marks)
    assert "marks.SEEN: the object in marks.CURRENT and marks.NEW equals only itself" in output
    assert output.endswith("\nTrue\n")


@pytest.mark.slow
@pytest.mark.requires(package="django")
def test_a_librarys_option_that_cannot_be_copied_is_refused(runner, tmp_path):
    look = "def look():\n from django.conf import settings\n return settings.RATE"
    main = """
        os.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
        from django.conf import settings
        settings.RATE += 1
        print(run(settings=[]))
        settings.SINK = threading.Lock()
        try: run(settings=[])
        except Exception as error: print(error)
    """
    site = "RATE = 1\nSINK = None\nLOCKS = {'a': threading.Lock()}"
    output, _ = run_program(tmp_path, runner, look, main, site_settings=site)
    assert output.startswith("2\n")
    assert "cannot get a copy of django.conf.SINK." in output


@pytest.mark.slow
@pytest.mark.requires(package="django")
def test_an_initializer_may_set_a_librarys_option_that_cannot_be_copied(runner, tmp_path):
    shop = """
from django.conf import settings
def begin(): settings.SINK = threading.Lock()
def look(): return settings.SINK.locked()
"""
    main = "os.environ['DJANGO_SETTINGS_MODULE'] = 'conf'\nbegin()\nprint(run())"
    outputs = run_program(
        tmp_path, runner, "from shop import begin, look", main, shop=shop, conf="SINK = None"
    )
    assert outputs == ("False\n", "")


# The source of `config`, the program's change, and an expression that a worker must agree on. `config.IT` is named.
COPIES = {
    "array_under_two_names": (
        "import numpy\nIT = OTHER = numpy.zeros(3)",
        "IT[1] = 1",
        "OTHER.sum(), OTHER is IT",
    ),
    "default_argument": ("IT = []\ndef get(it=IT): return it", "IT.append(1)", "get()"),
    "other_profile": (
        "ALL = {'a': {'dev': {'db': [1]}, 'live': {'db': [2]}}}\nIT = ALL['a']['dev']",
        "IT = ALL['a']['live']",
        "IT, ALL",
    ),
    "other_sentinel": (
        "OFF, ON = object(), object()\nIT = FIRST = [OFF]",
        "IT = [ON]",
        "IT[0] is ON, FIRST[0] is OFF",
    ),
    "removed_attribute": ("class C: pass\nIT = C(); IT.a = 1", "del IT.a", "vars(IT)"),
    "slots": ("class C: __slots__ = 'a',\nIT = OTHER = C(); IT.a = 1", "IT.a = 2", "OTHER.a"),
    "factory": ("IT = collections.defaultdict(list)", "IT = collections.defaultdict(int)", "IT[1]"),
    "inner_class": ("class IT:\n class Db: port = 1", "IT.Db.port = 2", "IT.Db.port"),
    "cycle": ("IT = [1]", "IT.append(IT)", "IT[1] is IT"),
    "same_lambda": ("seen = []\nIT = {'a': lambda: seen}", "IT['b'] = 1", "IT['a']() is seen, IT['b']"),
    "new_lambda": ("ON = object()\nIT = lambda: 1", "IT = lambda: ON", "IT() is ON"),
    "stream": ("IT = sys.stdout", "IT = sys.stderr", "IT is sys.stderr"),
}


@pytest.mark.slow
def test_a_copy_fills_the_imports_object_only_if_that_has_the_same_names(tmp_path):
    modules = {
        f"with_{name}": f"{source}\ndef change():\n global IT\n {change}\ndef look(): return {expression}"
        for name, (source, change, expression) in COPIES.items()
    }
    definitions = f"import {', '.join(modules)}\nMODULES = [{', '.join(modules)}]\n"
    definitions += "def look(): return {each.__name__: each.look() for each in MODULES}"
    main = """
        for each in MODULES: each.change()
        print(run(settings=[f"{each.__name__}.IT" for each in MODULES]), look(), sep="\\n")
    """
    there, here = run_program(tmp_path, "joblib", definitions, main, **modules)[0].splitlines()
    assert there == here


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "change", "reason"),
    [
        ("IT = None", "config.IT = [object()]", "equals only itself"),
        ("IT = bytearray(1)\ndef get(it=IT): pass", "config.IT[0] = 1", "config.get holds it too"),
    ],
)
def test_a_value_that_can_be_neither_filled_in_nor_assigned_is_refused(tmp_path, source, change, reason):
    main = f"{change}\ntry: run(settings=['config.IT'])\nexcept coterie.ConfigError as error: print(error)"
    output, _ = run_program(tmp_path, "joblib", "import config\ndef look(): config", main, config=source)
    assert "cannot get a copy of config.IT: " in output
    assert reason in output
