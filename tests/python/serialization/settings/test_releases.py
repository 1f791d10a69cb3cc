"""What programs got with 0.6.0 and with 0.7.0, and what is right. A right result of either release stays.

To record a column, run this file with that release's interpreter and with ``PYTHONPATH=tests``.
"""

import sys
import tempfile
import textwrap
from pathlib import Path
from typing import NamedTuple

import pytest

from support.serialization.settings_programs import RUNNERS, install, run_program

#: Follows the output of a program that has got a warning.
WARNED = " (warning)"


class Program(NamedTuple):
    """A module `app` with a function `look`, and a main block in which `run()` calls that function in a worker."""

    app: str
    main: str
    #: The outputs with the releases: one for both, or those of jobs and of joblib.
    with_060: str | tuple[str, str]
    with_070: str | tuple[str, str]
    right: str
    #: Today's output, if it is not just the right one.
    today: str | tuple[str, str] | None = None
    #: A second module.
    plugin: str = ""


IN_WORKER = "import multiprocessing\ndef in_worker(): return bool(multiprocessing.parent_process()) or sys.modules['__main__'].__name__ != '__main__'\n"
LAZY = "_pid = None\ndef pid():\n global _pid\n if _pid is None: _pid = os.getpid()\n return _pid\n"
RULES = "RULES = []\ndef look():\n import plugin\n return RULES\n"
CLIENT = "import vendor\nclient = vendor.Client()\nRATE = 1\n"
VENDOR = """
class Client:
    def __init__(self): self.tenant, self.sent, self._host, self._url = "default", 0, "a", "a/v1"
    def set_tenant(self, tenant): self.tenant = tenant
    def use_tenant(self, tenant): self.tenant = tenant
    def send(self, text): self.sent += 1
    def get(self): return self._url
    def close(self): pass
    @property
    def host(self): return self._host
    @host.setter
    def host(self, host): self._host, self._url = host, host + "/v1"
"""

PROGRAMS = {
    # A value that one function creates at its first use.
    "lazy_value": Program(
        LAZY + "def look(): return pid() == os.getpid()",
        "app.pid(); print(run())",
        with_060="True",
        with_070="False",
        right="True",
        today="True" + WARNED,
    ),
    "lazy_equal_value": Program(
        "_n = None\ndef look():\n global _n\n if _n is None: _n = int('7')\n return _n",
        "app.look(); print(run())",
        with_060="7",
        with_070="7",
        right="7",
    ),
    "lazy_pair": Program(
        "_a = _b = None\ndef look():\n global _a, _b\n if _a is None: _a = pathlib.Path(str(os.getpid())); _b = (_a,)\n return _b[0].name == str(os.getpid())",
        "app.look(); print(run())",
        with_060="True",
        with_070="True",
        right="True",
    ),
    "lazy_attribute": Program(
        "class Solver:\n def __init__(self): self._id = None\n def id(self):\n  if self._id is None: self._id = os.getpid()\n  return self._id\n"
        "solver = Solver()\ndef look(): return solver.id() == os.getpid()",
        "app.look(); print(run())",
        with_060="True",
        with_070="False",
        right="True",
        today="True" + WARNED,
    ),
    "lazy_value_without_if": Program(
        "_pid = None\ndef look():\n global _pid\n _pid = _pid or os.getpid()\n return _pid == os.getpid()",
        "app.look(); print(run())",
        with_060="True",
        with_070="False",
        right="True",
        today="True" + WARNED,
    ),
    "lazy_value_in_a_call": Program(
        "_pid = None\ndef solve(case):\n global _pid\n if _pid is None: _pid = os.getpid()\n return _pid - case\ndef look(): return solve(0) == os.getpid()",
        "app.look(); print(run())",
        with_060="True",
        with_070="False",
        right="True",
        today="True" + WARNED,
    ),
    "lazy_value_with_two_readers": Program(
        LAZY + "def look(): return pid() == _pid == os.getpid()",
        "app.pid(); print(run())",
        with_060="True",
        with_070="False",
        right="True",
        today="False" + WARNED,
    ),
    "lazy_value_from_a_setting": Program(
        "RATE, _double = 1, None\ndef look():\n global _double\n if _double is None: _double = 2 * RATE\n return _double",
        "app.RATE = 2; app.look(); print(run())",
        with_060="2",
        with_070="4",
        right="4",
    ),
    "lazy_value_from_a_former_setting": Program(
        "RATE, _double = 1, None\ndef look():\n global _double\n if _double is None: _double = 2 * RATE\n return _double",
        "app.RATE = 2; app.look(); app.RATE = 3; print(run())",
        with_060="2",
        with_070="4",
        right="4",
    ),
    "lazy_value_that_is_reset": Program(
        "RATE, _double = 1, None\ndef look():\n global _double\n if _double is None: _double = 2 * RATE\n return _double",
        "for app.RATE in (2, 3):\n app._double = None; app.look(); print(run())",
        with_060="2 2",
        with_070="4 6",
        right="4 6",
    ),
    "assigned_lazy_value": Program(
        LAZY + "look = pid",
        "app._pid = 7; print(run())",
        with_060="the worker's pid",
        with_070="7",
        right="7",
    ),
    # An import changes a value.
    "plugin": Program(
        RULES,
        "import plugin; print(run())",
        with_060="['VAT']",
        with_070="['VAT', 'VAT']",
        right="['VAT']",
        plugin="import app\napp.RULES.append('VAT')",
    ),
    "plugin_and_setting": Program(
        RULES,
        "import plugin; app.RULES.append('tip'); print(run())",
        with_060="['VAT']",
        with_070="['VAT', 'tip', 'VAT']",
        right="['VAT', 'tip']",
        plugin="import app\napp.RULES.append('VAT')",
    ),
    "plugin_that_counts": Program(
        "COUNT = 0\ndef look():\n import plugin\n return COUNT",
        "import plugin; print(run())",
        with_060="1",
        with_070="2",
        right="1",
        plugin="import app\napp.COUNT += 1",
    ),
    "plugin_that_refuses_duplicates": Program(
        RULES + "def register(rule):\n if rule in RULES: raise ValueError(rule)\n RULES.append(rule)",
        "import plugin; print(run())",
        with_060="['VAT']",
        with_070=("TaskError", "ValueError"),
        right="['VAT']",
        plugin="import app\napp.register('VAT')",
    ),
    "plugin_that_no_call_imports": Program(
        "RULES = []\ndef look(): return RULES",
        "import plugin; print(run())",
        with_060="[]",
        with_070="['VAT']",
        right="['VAT']",
        plugin="import app\napp.RULES.append('VAT')",
    ),
    # The program has not changed a value.
    "value_of_the_import": Program(
        IN_WORKER + "IS_WORKER = in_worker()\ndef look(): return IS_WORKER",
        "print(run())",
        with_060=("False", "True"),
        with_070="False",
        right="True",
    ),
    "containers_of_the_import": Program(
        IN_WORKER
        + "ROLE = {'worker': in_worker(), 'rate': 1}\nFLAGS = [in_worker()]\nclass Role: worker = in_worker()\n"
        "def look(): return [ROLE.get('worker'), ROLE['rate'], FLAGS[0], Role.worker]",
        "app.ROLE['rate'] = 2; print(run())",
        with_060=("[False, 1, False, False]", "[True, 1, True, True]"),
        with_070="[False, 2, False, False]",
        right="[True, 2, True, True]",
    ),
    "value_in_a_branch": Program(
        IN_WORKER + "if in_worker(): THREADS = 1\nelse: THREADS = 8\ndef look(): return THREADS",
        "print(run())",
        with_060=("8", "1"),
        with_070="8",
        right="1",
    ),
    "imported_value": Program(
        "from plugin import IS_WORKER\nHALF = IS_WORKER / 2\ndef look(): return [IS_WORKER, HALF]",
        "print(run())",
        with_060=("[False, 0.0]", "[True, 0.5]"),
        with_070="[False, 0.0]",
        right="[True, 0.5]",
        plugin=IN_WORKER + "IS_WORKER = in_worker()",
    ),
    "value_derived_from_a_setting": Program(
        "RATE = 1\ndef look():\n import plugin\n return plugin.PRICE",
        "app.RATE = 2; import plugin; app.RATE = 3; print(run())",
        with_060="1",
        with_070="2",
        right="2",
        today="2" + WARNED,
        plugin="import app, math\nPRICE = math.floor(app.RATE)",
    ),
    "value_from_a_former_environment": Program(
        "MODE = os.environ.get('MODE', 'a')\ndef look(): return MODE",
        "os.environ['MODE'] = 'b'; print(run())",
        with_060="b",
        with_070="a",
        right="a",
        today="a" + WARNED,
    ),
    "value_from_a_former_directory": Program(
        "DATA = os.path.abspath('data')\ndef look(): return 'moved' in pathlib.Path(DATA).parts",
        "os.mkdir('moved'); sys.path.append(os.path.abspath('site-packages')); os.chdir('moved'); print(run())",
        with_060="True",
        with_070="False",
        right="False",
        today="False" + WARNED,
    ),
    "value_that_leaves_the_environment": Program(
        "os.environ.update({} if 'SEEN' in os.environ else {'SEEN': '1', 'KEY': 'a'})\nKEY = os.environ.pop('KEY', None)\ndef look(): return KEY",
        "print(run())",
        with_060="None",
        with_070="a",
        right="a",
        today="a" + WARNED,
    ),
    "value_from_a_former_file": Program(
        "FILE = pathlib.Path('rate')\nRATE = FILE.read_text() if os.path.exists(FILE) else '1'\ndef look(): return RATE",
        "app.FILE.write_text('9'); print(run())",
        with_060="9",
        with_070="1",
        right="1",
        today="1" + WARNED,
    ),
    "cached_property": Program(
        "class Job:\n @functools.cached_property\n def pid(self): return os.getpid()\njob = Job()\ndef look(): return job.pid == os.getpid()",
        "app.look(); print(run())",
        with_060="True",
        with_070="False",
        right="True",
        today="True" + WARNED,
    ),
    "cached_property_that_is_reset": Program(
        "class Cart:\n n = 1\n @functools.cached_property\n def total(self): return 2 * self.n\ncart = Cart()\ndef look(): return cart.total",
        "for app.cart.n in (2, 3):\n app.look(); print(run()); del app.cart.total",
        with_060="2 2",
        with_070="4 6",
        right="4 6",
    ),
    # Workers are used again after a change.
    "restored_function": Program(
        "def price(): return 1\ndef free(): return 0\ndef look(): return price()",
        "old, app.price = app.price, app.free; print(run()); app.price = old; print(run())",
        with_060="1 1",
        with_070=("0 1", "0 0"),
        right="0 1",
    ),
    "cleared_dict": Program(
        "K, CACHE = 1, {}\ndef look(): return CACHE.setdefault(0, K)",
        "for app.K in (1, 2, 3, 4):\n app.CACHE.clear(); last = run()\nprint(last == 4)",
        with_060="False",
        with_070=("True", "False"),
        right="True",
    ),
    "cleared_function": Program(
        "K = 1\n@functools.cache\ndef look(): return K",
        "for app.K in (1, 2, 3, 4):\n app.look.cache_clear(); last = run()\nprint(last == 4)",
        with_060="False",
        with_070=("True", "False"),
        right="True",
    ),
    "cached_property_of_the_calls": Program(
        "class Cart:\n n = 1\n @functools.cached_property\n def total(self): return 2 * self.n\ncart = Cart()\ndef look(): return cart.total",
        "for app.cart.n in (1, 2, 3, 4): last = run()\nprint(last == 8)",
        with_060="False",
        with_070=("True", "False"),
        right="True",
    ),
    "value_that_the_calls_only_read": Program(
        "D = {'a': {'b': [1]}}\ndef look(): return len(D)",
        "app.D['a']['b'].append(2); run(); run(); del app.D['a']; run(); print(run())",
        with_060="1",
        with_070="0",
        right="0",
    ),
    # The calls change a value too, or the source does not tell.
    "buffer": Program(
        "ROWS = []\ndef look():\n ROWS.append(1)\n return len(ROWS)",
        "app.look(); print(run())",
        with_060="1",
        with_070="2",
        right="1",
        today="2" + WARNED,
    ),
    "computed_name": Program(
        "RATE = int(os.environ.get('RATE', 1))\ndef look(): return RATE",
        "for item in {'rate': 2}.items(): setattr(app, item[0].upper(), item[1])\nprint(run())",
        with_060="1",
        with_070="2",
        right="2",
        today="2" + WARNED,
    ),
    "computed_name_of_a_constant": Program(
        "RATE, PID = 1, os.getpid()\ndef look(): return [RATE, PID == os.getpid()]",
        "for item in {'rate': 2}.items(): setattr(app, item[0].upper(), item[1])\nprint(run())",
        with_060="[1, True]",
        with_070="[2, True]",
        right="[2, True]",
        today="[2, True]" + WARNED,
    ),
    "computed_name_of_a_random_value": Program(
        "SEED = random.randrange(2, 99)\ndef look(): return SEED == 1",
        "for item in {'SEED': 1}.items(): setattr(app, *item)\nprint(run())",
        with_060="False",
        with_070="False",
        right="True",
        today="False" + WARNED,
    ),
    # The program has changed a value.
    "patched_value": Program(
        "RATE = int(os.environ.get('RATE', 1))\ndef look(): return RATE",
        "from unittest import mock\nwith mock.patch('app.RATE', 2): print(run())",
        with_060="1",
        with_070="2",
        right="2",
        today="2" + WARNED,
    ),
    "changed_through_an_argument": Program(
        "import numpy\nGRID = numpy.zeros(3)\ndef fill(grid): grid += 1\ndef look(): return int(GRID.sum())",
        "app.fill(app.GRID); print(run())",
        with_060="0",
        with_070="3",
        right="3",
        today="3" + WARNED,
    ),
    "changed_through_an_alias": Program(
        "OPTIONS = {'rate': os.environ.get('RATE')}\ndef options(): return OPTIONS\ndef look(): return OPTIONS['rate']",
        "app.options().update(rate=2); print(run())",
        with_060="None",
        with_070="2",
        right="2",
        today="2" + WARNED,
    ),
    "large_table": Program(
        "PRICES = dict.fromkeys(range(70_000), 1)\ndef look(): return PRICES[15_001]",
        "for app.PRICES[15_001] in (2, 3): print(run())",
        with_060="1 1",
        with_070=("2 3", "2 2"),
        right="2 3",
    ),
    "large_array": Program(
        "import numpy\nGRID = numpy.zeros(1_200_000)\ndef look(): return int(GRID[7])",
        "for app.GRID[7] in (2, 3): print(run())",
        with_060="0 0",
        with_070=("2 3", "2 2"),
        right="2 3",
    ),
    "setter": Program(
        CLIENT + "def look(): return client.get()",
        "app.client.host = 'b'; print(run())",
        with_060="a/v1",
        with_070="a/v1",
        right="b/v1",
    ),
    "method_set_tenant": Program(
        CLIENT + "def look(): return [client.tenant, RATE]",
        "app.client.set_tenant('acme'); app.RATE = 2; print(run())",
        with_060="['default', 1]",
        with_070="['default', 1]" + WARNED,
        right="['acme', 2]",
        today="['default', 2]" + WARNED,
    ),
    "method_use_tenant": Program(
        CLIENT + "def look(): return [client.tenant, RATE]",
        "app.client.use_tenant('acme'); app.RATE = 2; print(run())",
        with_060="['default', 1]",
        with_070="['default', 2]",
        right="['acme', 2]",
        today="['default', 2]" + WARNED,
    ),
    "registered_plugin": Program(
        "import pluggy\nmanager = pluggy.PluginManager('shop')\nclass Tax:\n @pluggy.HookimplMarker('shop')\n def rate(self): return 1\n"
        "manager.register(Tax())\ndef look(): return len(manager.hook.rate())",
        "app.manager.register(app.Tax()); print(run())",
        with_060="1",
        with_070="1",
        right="2",
        today="1" + WARNED,
    ),
    "used_client": Program(
        CLIENT + "def look(): return RATE",
        "app.client.send('a'); app.RATE = 2; print(run())",
        with_060="1",
        with_070="2",
        right="2",
        today="2" + WARNED,
    ),
    "long_formula": Program(
        f"A = 1\ndef f(x): return {' + '.join(['x'] * 1200)}\ndef look(): return A",
        "app.A = 2; print(run())",
        with_060="1",
        with_070="RecursionError",
        right="2",
    ),
}


def find_output(program, runner, directory):
    """Run a program, and return its output as one line."""
    install(directory, "vendor.py", VENDOR)
    # The script imports `app` before its guard, and a worker of joblib imports it with the call.
    look = "import app\ndef look(): return app.look()"
    main = (
        f"try:\n{textwrap.indent(program.main, ' ')}\nexcept Exception as error: print(type(error).__name__)"
    )
    output, errors = run_program(directory, runner, look, main, app=program.app, plugin=program.plugin)
    # A job's process logs what it notices after a job.
    has_warning = "RuntimeWarning" in errors or "settings=False" in errors
    if has_warning and __name__ != "__main__":
        assert "as in settings=[" in errors
    return " ".join(output.split()) + (WARNED if has_warning else "")


def select(outputs, runner):
    return outputs if isinstance(outputs, str) else dict(zip(RUNNERS, outputs, strict=True))[runner]


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_gets_its_output(name, runner, tmp_path):
    program = PROGRAMS[name]
    assert find_output(program, runner, tmp_path) == select(program.today or program.right, runner)


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_wrong_output_has_a_warning(name, runner):
    program = PROGRAMS[name]
    output = select(program.today or program.right, runner)
    assert output == program.right or output.endswith(WARNED)


if __name__ == "__main__":
    for name in sys.argv[1:] or PROGRAMS:
        program = PROGRAMS[name]
        with tempfile.TemporaryDirectory() as directory:
            print(  # noqa: T201 - the recorded column
                name,
                [find_output(program, runner, Path(directory, runner)) for runner in RUNNERS],
                flush=True,
            )
