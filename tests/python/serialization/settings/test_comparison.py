"""Without `settings=`, workers that import the program's modules refuse to work if a global differs."""

import json

import pytest

from support.programs import read_program, run_python
from support.serialization.settings_programs import RUNNERS, install, run_program

pytestmark = pytest.mark.slow

CONNECT = "db = None\nready = False\ndef connect():\n global db, ready\n db = sqlite3.connect(':memory:')\n ready = True"
ATTEMPT = """
def attempt(**options):
    try: return run(**options)
    except coterie.ConfigError as error: return str(error).partition("program's: ")[2].partition(". ")[0] or error
"""
# The source of a global `it`, and a change to it.
CHANGES = {
    "number": ("it = 1", "number.it = 1.0"),
    "nested": ("it = {'a': [1]}", "nested.it['a'].append(2)"),
    "renamed_key": ("it = {'a': 1}", "renamed_key.it['b'] = renamed_key.it.pop('a')"),
    "table": ("it = list(range(100_000))", "table.it[77_777] = 0"),
    "matrix": ("import numpy\nit = numpy.zeros(500_000)", "matrix.it[77] = 1"),
    "attribute": ("class it: rate = 1", "attribute.it.rate = 2"),
    "locked": ("class C: pass\nit = C(); it.lock, it.me = threading.Lock(), [it]", "locked.it.a = 2"),
    "sentinel": ("A, B = object(), object()\nit = A", "sentinel.it = sentinel.B"),
    "patched": ("def it(): pass", "patched.it = lambda: 1"),
    "closure": ("def make(d): return lambda: d\nit = make({})", "closure.it()['a'] = 1"),
    "cached": ("@functools.cache\ndef it(): return {'a': 1}", "cached.it()['a'] = 2"),
    "connection": ("it = None", "connection.it = sqlite3.connect(':memory:')"),
    "database": ("it = sqlite3.connect('a')", "database.it = sqlite3.connect('b')"),
    "file": ("it = open('a', 'a')", "file.it.close(); file.it = open('b', 'a')"),
    "added": ("", "added.it = 1"),
    "client": ("import web\nit = web.Client()", "client.it.headers['a'] = 1"),
}
UNCHANGED = read_program(__file__, "used_globals.py")
WEB = """
class Client:
    def __init__(self): self.headers, self._sent = {}, 0
    def send(self): self._sent += 1
    def close(self): pass
"""


# These are each process's own where multiprocessing imports too.
NO_SETTINGS = {
    "added",
    "cached",
    "client",
    "closure",
    "connection",
    "database",
    "file",
    "locked",
    "patched",
    "sentinel",
}


def test_each_kind_of_change_is_refused_by_its_name(runner, tmp_path):
    install(tmp_path, "web.py", WEB)
    modules = {name: source for name, (source, _) in CHANGES.items()}
    changes = "\n".join(change for _, change in CHANGES.values())
    shop = f"import {', '.join(CHANGES)}\ndef look(): return 1"
    definitions = f"import {', '.join(CHANGES)}\nfrom shop import look\n{ATTEMPT}"
    main = f"print(attempt())\n{changes}\nprint(attempt())\nprint(attempt(settings=[]))"
    outputs = run_program(tmp_path, runner, definitions, main, shop=shop, **modules)
    refused = CHANGES.keys() - NO_SETTINGS if runner == "joblib" else CHANGES
    assert outputs == (f"1\n{', '.join(f'{name}.it' for name in sorted(refused))}\n1\n", "")


def test_a_program_that_only_uses_its_globals_needs_no_argument(runner, tmp_path):
    install(tmp_path, "web.py", WEB)
    outputs = run_program(
        tmp_path, runner, "from shop import look", "print(look(), run(), run())", shop=UNCHANGED
    )
    assert outputs == ("1 1 1\n", "")


@pytest.mark.requires(package="sqlalchemy")
def test_a_database_may_be_used_but_not_exchanged(tmp_path):
    shop = """
import sqlalchemy as sa, sqlalchemy.orm as orm
engine = sa.create_engine("sqlite://")
session = orm.scoped_session(orm.sessionmaker(engine))
def look(): return session.scalar(sa.text("select 1"))
"""
    main = "print(look(), run())\nshop.session.remove()\nshop.session.configure(bind=shop.sa.create_engine('sqlite:///b'))\nprint(attempt())"
    outputs = run_program(tmp_path, "jobs", f"import shop\nfrom shop import look\n{ATTEMPT}", main, shop=shop)
    assert outputs == ("1 1\nshop.session\n", "")


@pytest.mark.parametrize(
    "library",
    [
        pytest.param("django.dispatch", marks=pytest.mark.requires(package="django")),
        pytest.param("blinker", marks=pytest.mark.requires(package="blinker")),
    ],
)
def test_a_signal_differs_only_if_its_receivers_do(tmp_path, library):
    shop = f"from {library} import Signal\npaid = Signal()\ndef look(*_, **__): return 1\npaid.connect(look)"
    main = "shop.paid.send(None)\nprint(run())\nshop.paid.connect(attempt)\nprint(attempt())"
    outputs = run_program(tmp_path, "jobs", f"import shop\nfrom shop import look\n{ATTEMPT}", main, shop=shop)
    assert outputs == ("1\nshop.paid\n", "")


@pytest.mark.requires(package="django")
def test_djangos_urls_may_be_resolved(tmp_path):
    shop = """
from django.urls import path, re_path, reverse
def look(): return reverse("a", __name__)
urlpatterns = [path("a", look, name="a"), re_path("^b", look)]
"""
    main = "import django.conf\ndjango.conf.settings.configure(USE_I18N=False)\nprint(look(), run())"
    assert run_program(tmp_path, "jobs", "from shop import look", main, shop=shop) == ("/a /a\n", "")


@pytest.mark.requires(package="jinja2")
def test_templates_may_be_rendered_but_not_exchanged(tmp_path):
    shop = """
import jinja2
pages = jinja2.Environment(loader=jinja2.DictLoader({"a": "1"}), extensions=["jinja2.ext.do"])
def look(): return pages.get_template("a").render()
"""
    main = "print(look(), run())\nshop.pages.loader.mapping['a'] = '2'\nprint(attempt())"
    outputs = run_program(tmp_path, "jobs", f"import shop\nfrom shop import look\n{ATTEMPT}", main, shop=shop)
    assert outputs == ("1 1\nshop.pages\n", "")


# By package: the source of a global `it`, a use of it, and a change to it.
LIBRARY_OBJECTS = {
    "click": ("it = click.Command('a')", "it([], standalone_mode=False)", "it.name = 'b'"),
    "matplotlib": ("it = matplotlib.colormaps['viridis']", "it(0.5)", "it.colorbar_extend = True"),
    "numpy": ("it = numpy.vectorize(abs, otypes='d')", "it([1])", "it.otypes = 'i'"),
    "pandas": (
        "it = pandas.Series([1], pandas.date_range('2020', periods=1, tz='UTC'))",
        "it.loc['2020-01-01']",
        "it.iloc[0] = 2",
    ),
    "pydantic": (
        """class M(pydantic.BaseModel): a: int; b: int; c: int; d: int; e: int
it, many = M(a=1, b=1, c=1, d=1, e=1), pydantic.TypeAdapter(list[M])""",
        "many.dump_json([it])",
        "it.a = 2",
    ),
    "scipy": ("it = scipy.sparse.csr_matrix([[1, 0], [2, 3]])", "it.max()", "it.data[0] = 2"),
    "sklearn": (
        "it = sklearn.feature_extraction.text.CountVectorizer().fit(['red apple'])",
        "it.transform(['red'])",
        "it.binary = True",
    ),
}


@pytest.mark.parametrize(
    "package", [pytest.param(each, marks=pytest.mark.requires(package=each)) for each in LIBRARY_OBJECTS]
)
def test_an_object_of_a_library_may_be_used_but_not_changed(tmp_path, package):
    source, use, change = LIBRARY_OBJECTS[package]
    shop = f"import {package}\n{source}\ndef look(): {use}; return 1\ndef change(): {change}"
    main = "print(look(), run())\nchange()\nprint(attempt())"
    outputs = run_program(tmp_path, "jobs", f"from shop import change, look\n{ATTEMPT}", main, shop=shop)
    assert outputs == ("1 1\nshop.it\n", "")


def test_a_module_that_workers_do_not_import_may_differ(tmp_path):
    main = "import other\nother.RATE = 2\nprint(run())"
    assert run_program(tmp_path, "joblib", "def look(): return 1", main, other="RATE = 1") == ("1\n", "")


def test_what_the_calls_change_in_a_worker_is_no_difference(tmp_path):
    shop = "SEEN = []\ndef look(): SEEN.append(1)"
    main = "for number in range(4): os.environ['ROUND'] = str(number); run()"
    assert run_program(tmp_path, "joblib", "from shop import look", main, shop=shop) == ("", "")


def test_each_import_inside_a_call_is_refused(runner, tmp_path):
    look = """
def look():
    for _ in range(2):
        try: import shop
        except coterie.ConfigError: continue
        pathlib.Path("ran").touch()
    import shop
"""
    main = """
        import shop
        shop.RATE = 2
        try: run()
        except coterie.CoterieError as error: print("shop.RATE" in str(error))
    """
    output, _ = run_program(tmp_path, runner, look, main, shop="RATE = 1")
    assert (output, (tmp_path / "ran").exists()) == ("True\n", False)


def test_an_initializer_may_set_up_what_the_program_has(runner, tmp_path):
    shop = f"{CONNECT}\ndef look(): return ready"
    definitions = "from shop import look, connect as begin"
    assert run_program(tmp_path, runner, definitions, "begin(); print(run())", shop=shop) == ("True\n", "")


def test_an_initializer_may_change_a_module_that_it_imports(runner, tmp_path):
    definitions = "def begin():\n import shop\n shop.connect()\ndef look():\n import shop\n return shop.ready"
    assert run_program(tmp_path, runner, definitions, "import shop; print(run())", shop=CONNECT) == (
        "True\n",
        "",
    )


def test_the_scripts_logger_is_no_difference(tmp_path):
    definitions = """
log = logging.getLogger(__name__)
adapter = logging.LoggerAdapter(log.getChild("orders"), {"shop": 1})
def look(): return log.info("a"), adapter.info("b")
"""
    assert run_program(tmp_path, "jobs", definitions, "print(*run())") == ("None None\n", "")


def test_of_the_script_only_the_globals_that_its_functions_use_are_compared(tmp_path):
    main = "RATE = UNUSED = 2\nprint(attempt(), attempt(settings=['__main__.RATE']))"
    outputs = run_program(tmp_path, "jobs", f"RATE = UNUSED = 1\ndef look(): return RATE\n{ATTEMPT}", main)
    assert outputs == ("__main__.RATE 2\n", "")


def test_the_environment_and_libraries_options_need_no_name(runner, tmp_path):
    look = "def look(): return os.environ['SHOP'], decimal.getcontext().prec, logging.getLogger('a').level"
    main = """
        os.environ["SHOP"] = "a"
        decimal.getcontext().prec = 3
        logging.getLogger("a").setLevel(10)
        import json
        print(json.dumps(run()))
    """
    assert json.loads(run_program(tmp_path, runner, look, main)[0]) == ["a", 3, 10]


def test_workers_start_clean_on_request(runner, tmp_path):
    main = """
        shop.ROWS.append(1)
        print(run(settings=False))
        try: run(settings=False, fork=True)
        except coterie.ConfigError: print("refused")
    """
    outputs = run_program(
        tmp_path, runner, "import shop\ndef look(): return shop.ROWS", main, shop="ROWS = []"
    )
    assert outputs == ("[]\nrefused\n", "")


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


def test_an_installed_program_is_compared_too(runner, tmp_path):
    install(tmp_path, "shop/config.py", "RATE = 1")
    source = f"from . import config\ndef begin(): pass\ndef look(): return config.RATE\n{RUNNERS[runner]}"
    install(tmp_path, "shop/__init__.py", f"{source}\ndef main():\n config.RATE = 2\n print(run())")
    done = run_python(
        "-c", "import sys; sys.path.append('site-packages'); import shop; shop.main()", cwd=tmp_path
    )
    assert (done.stdout, "shop.config.RATE" in done.stderr) == ("", True)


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
def test_a_module_that_cannot_be_imported_twice_gets_an_error_that_names_fork(runner, tmp_path):
    shop = "os.mkdir('once')\ndef look(): return 1"
    main = "print(attempt())\nprint(run(fork=True))"
    output, _ = run_program(tmp_path, runner, f"from shop import look\n{ATTEMPT}", main, shop=shop)
    error, result = output.splitlines()
    assert ("FileExistsError" in error, "fork=True" in error, result) == (True, True, "1")
