"""Where multiprocessing imports too, ordinary modules run, and a changed setting is refused."""

import json
import sys

import pytest

from support.serialization.settings_programs import run_program

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# Each is a module whose `work` returns 6. The program calls it once by itself, and then in a worker.
ORDINARY = {
    "start_time": "STARTED = time.time()\ndef work(): return 6",
    "start_date": "import datetime\nSTARTED = datetime.datetime.now()\ndef work(): return 6",
    "start_second": "STAMP = time.strftime('%Y%m%d-%H%M%S')\ntime.sleep(1 - time.time() % 1)\ndef work(): return 6",
    "run_id": "RUN = uuid.uuid4().hex\nOUTPUT = pathlib.Path('runs', RUN)\ndef work(): return 6",
    "process_id": "PID = os.getpid()\ndef work(): return 6",
    "scratch_directory": "import tempfile\nSCRATCH = tempfile.mkdtemp(dir='.')\ndef work(): return 6",
    "memo": "_known = {}\ndef work(): return _known.setdefault(3, 6)",
    "memo_in_default": "def work(known={}): return known.setdefault(3, 6)",
    "memo_in_closure": """
def memoize(function):
    known = {}
    return functools.wraps(function)(lambda: known.setdefault((), function()))
@memoize
def work(): return 6
""",
    "memo_in_class": "class Table:\n size = 6\n _known = {}\ndef work(): return Table._known.setdefault(3, Table.size)",
    "memo_in_instance": """
class Prices:
    def __init__(self): self.rate, self._known = 2, {}
    def get(self, x): return self._known.setdefault(x, self.rate * x)
prices = Prices()
def work(): return prices.get(3)
""",
    "cached_function": "@functools.lru_cache\ndef double(x): return 2 * x\ndef work(): return double(3)",
    "cached_getter": "@functools.cache\ndef load(): return {'at': time.time(), 'a': 6}\ndef work(): return load()['a']",
    "cached_attribute": """
class Model:
    name = "small"
    @functools.cached_property
    def weights(self): return [6]
model = Model()
def work(): return model.weights[0]
""",
    "lazy_model": "import numpy\n_model = None\ndef work():\n global _model\n _model = numpy.ones(6)\n return _model.size",
    "lazy_slot": "_state = {'model': None}\ndef work():\n _state['model'] = [6]\n return _state['model'][0]",
    "singleton": """
class Store:
    _instance, size = None, 6
def work():
    Store._instance = Store._instance or Store()
    return Store._instance.size
""",
    "connection": "db = None\ndef work():\n global db\n db = sqlite3.connect(':memory:')\n return 6",
    "thread_state": "local, lock = threading.local(), threading.Lock()\ndef work():\n with lock: local.a = 6\n return 6",
    "logger": "log = logging.getLogger(__name__)\ndef work():\n log.setLevel('ERROR')\n return 6",
    "generator": "rng = random.Random()\ndef work(): return rng.choice([6, 6])",
    "seeded_generator": "import numpy\nrng = numpy.random.default_rng(1)\ndef work(): return rng.random(6).size",
    "random_weights": "import numpy\nWEIGHTS = numpy.random.rand(6)\ndef work(): return WEIGHTS.size",
    "dataclass_config": """
@dataclasses.dataclass
class Config:
    rate: int = 6
    started: float = dataclasses.field(default_factory=time.time)
config = Config()
def work(): return config.rate
""",
    "stamped_options": "OPTIONS = {'rate': 6, 'run': {'at': time.time()}}\ndef work(): return OPTIONS['rate']",
    "stamped_command": "COMMAND = ['tool', str(uuid.uuid4())]\ndef work(): return 3 * len(COMMAND)",
    "random_list": "NOISE = [random.random() for _ in range(600)]\ndef work(): return len(NOISE) // 100",
    "random_table": "IDS = {n: uuid.uuid4().hex for n in range(600)}\ndef work(): return len(IDS) // 100",
    "long_from_a_set": "WORDS = list(set(map(str, range(600))))\ndef work(): return len(WORDS) // 100",
    "thread_count": "THREADS = os.environ.get('OMP_NUM_THREADS', 'all')\ndef work(): return 6",
    "pydantic_config": "import pydantic\nclass C(pydantic.BaseModel): rate: int = 6\nconfig = C()\ndef work(): return config.rate",
    "from_environment": "RATE = int(os.environ.get('SHOP_RATE', 6))\nHOME = pathlib.Path.home()\ndef work(): return RATE",
    "from_a_set": "COLUMNS = list({'a', 'b', 'c', 'd', 'e', 'f'})\ndef work(): return len(COLUMNS)",
    "registry": "STEPS = {'a': abs}\ndef work():\n STEPS['b'] = round\n return STEPS['b'](6.1)",
    "history": "seen, last = [], collections.deque(maxlen=3)\ndef work():\n seen.append(1); last.append(1)\n return 6",
    "tally": "counts = collections.Counter()\ndef work():\n counts['calls'] += 1\n return 6",
    "id_source": "import itertools\nids = itertools.count()\ndef work():\n next(ids)\n return 6",
}
# These are correct too, but their values cannot be told from a changed setting.
LIKE_SETTINGS = {
    "counter": "it = 0\ndef work():\n global it\n it += 1\n return 6",
    "ready_flag": "it = False\ndef work():\n global it\n it = True\n return 6",
    "seeded_memo": "it = {0: 1}\ndef work(): return it.setdefault(3, 6)",
}
# The source of a setting `it`, and the program's change to it.
CHANGED = {
    "number": ("it = 1", "it = 2"),
    "zero": ("it = 0", "it = None"),
    "empty_text": ("it = ''", "it = 'a'"),
    "beside_a_start_time": ("it, STARTED = 1, time.time()", "it = 2"),
    "path": ("it = pathlib.Path('a')", "it = it / 'b'"),
    "amount": ("it = decimal.Decimal(1)", "it = it + 1"),
    "pattern": ("it = re.compile('a')", "it = re.compile('b')"),
    "member": ("Mode = enum.Enum('Mode', 'A B')\nit = Mode.A", "it = Mode.B"),
    "array": ("import numpy\nit = numpy.zeros(500_000)", "it[77] = 1"),
    "dtype": ("import numpy\nit = numpy.float32", "it = numpy.float64"),
    "chosen_function": ("def a(): pass\ndef b(): pass\nit = a", "it = b"),
    "options": ("it = {'rate': 1, 'output': None}", "it['output'] = 'a'"),
    "stamped_item": ("it = {'rate': 1, 'at': time.time()}", "it['rate'] = 2"),
    "stamped_list": ("it = {'hosts': ['a'], 'at': time.time()}", "it['hosts'].append('b')"),
    "stamped_new_item": ("it = {'rate': 1, 'at': time.time()}", "it['debug'] = True"),
    "stamped_section": ("it = {'run': {'rate': 1, 'id': uuid.uuid4()}}", "it['run']['rate'] = 2"),
    "stamped_namespace": ("it = argparse.Namespace(rate=1, at=time.time())", "it.rate = 2"),
    "stamped_inner_object": (
        "class C: pass\nit = C(); it.run = C(); it.run.rate, it.run.at = 1, time.time()",
        "it.run.rate = 2",
    ),
    "stamped_model": (
        "import pydantic\nit = pydantic.create_model('C', rate=(int, 1), at=(float, time.time()))()",
        "it.rate = 2",
    ),
    "stamped_position": ("it = [1, time.time()]", "it[0] = 2"),
    "stamped_tuple": ("it = (1, time.time())", "it = (2, it[1])"),
    "stamped_new_position": ("it = ['tool', uuid.uuid4().hex]", "it.append('-v')"),
    "stamped_long_list": ("it = [time.time(), *range(1000)]", "it[1] = 2"),
    "stamped_subclass": ("it = collections.OrderedDict(rate=1, at=time.time())", "it['rate'] = 2"),
    "stamped_own_subclass": ("class C(dict): pass\nit = C(at=time.time()); it.rate = 1", "it.rate = 2"),
    "stamped_numbers": ("it = {1: 1, (2, 3): time.time()}", "it[1] = 2"),
    "stamped_long_dict": ("it = {str(n): n or time.time() for n in range(1000)}", "it['1'] = 2"),
    "order": ("it = ['a', 'b']", "it.reverse()"),
    "time_zone": ("import zoneinfo\nit = zoneinfo.ZoneInfo('UTC')", "it = zoneinfo.ZoneInfo('Asia/Tokyo')"),
    "template": ("import string\nit = string.Template('a')", "it = string.Template('b')"),
    "bound_argument": (
        "it = functools.partial(round, ndigits=1)",
        "it = functools.partial(round, ndigits=2)",
    ),
    "chosen_ufunc": ("import numpy\nit = numpy.sin", "it = numpy.cos"),
    "chosen_reduction": ("import numpy\nit = numpy.mean", "it = numpy.median"),
    "words": ("it = {'a', 'b', 'c'}", "it.add('d')"),
    "namespace": ("it = argparse.Namespace(rate=1)", "it.rate = 2"),
    "ini_file": ("it = configparser.ConfigParser()\nit['a'] = {'b': '1'}", "it['a']['b'] = '2'"),
    "class_attribute": ("class it: rate = 1", "it.rate = 2"),
    "inherited_attribute": ("class Base: rate = 1\nclass it(Base): pass", "it.rate = 2"),
    "shadowed_attribute": ("class C: rate = 1\nit = C()", "it.rate = 2"),
    "private_attribute": ("class C: pass\nit = C(); it._rate = 1", "it._rate = 2"),
    "added_attribute": ("class C: rate = 1\nit = C()", "it.debug = True"),
    "dataclass_field": (ORDINARY["dataclass_config"].replace("config = ", "it = "), "it.rate = 2"),
    "pydantic_field": (
        "import pydantic\nclass C(pydantic.BaseModel): rate: int = 1\nit = C()",
        "it.rate = 2",
    ),
    "environment_default": ("it = int(os.environ.get('SHOP_RATE', 1))", "it = 2"),
    "deleted": ("it = 1", "del it"),
}
MODULES = ORDINARY | LIKE_SETTINGS
MODULES |= {
    name: f"{source}\ndef work():\n global it\n {change}" for name, (source, change) in CHANGED.items()
}
MAIN = """
    import importlib, json
    outcomes = {}
    for name in %r:
        look = importlib.import_module(f"with_{name}").work
        look()
        try: outcomes[name] = run()
        except coterie.ConfigError as error: outcomes[name] = str(error)
    print(json.dumps(outcomes))
"""


@pytest.mark.requires(package="pydantic")
@pytest.mark.parametrize("part", range(6))
def test_ordinary_modules_run_and_each_changed_setting_is_refused(tmp_path, part):
    names = [*MODULES][part::6]  # each refusal takes two more imports
    modules = {f"with_{name}": MODULES[name] for name in names}
    outcomes = json.loads(run_program(tmp_path, "joblib", "", MAIN % names, **modules)[0])
    assert {name: outcomes[name] for name in names if name in ORDINARY and outcomes[name] != 6} == {}
    changed = [name for name in names if name not in ORDINARY]
    assert [name for name in changed if f": with_{name}.it. " not in str(outcomes[name])] == []


def test_both_lines_of_the_refusal_work(tmp_path):
    main = """
        shop.RATE = 2
        def call(): return joblib.Parallel(2)([joblib.delayed(shop.look)()])
        coterie.joblib.register(make_default=True)
        try: call()
        except coterie.ConfigError as error:
            for line in str(error).splitlines()[1:3]:
                with eval(line): print(*call())
        coterie.joblib.register(make_default=True, settings=["shop.RATE"])
        print(*call())
        with joblib.parallel_config("coterie", settings=[]): print(*call())
    """
    outputs = run_program(tmp_path, "joblib", "import shop", main, shop="RATE = 1\ndef look(): return RATE")
    assert outputs == ("2\n1\n2\n1\n", "")


@pytest.mark.parametrize(("value", "imports"), [("1", 1), ("time.time()", 2)])
def test_a_worker_asks_a_second_import_only_if_a_value_differs(tmp_path, value, imports):
    shop = f"VALUE = {value}\npathlib.Path(f'{{os.getpid()}}.import').touch()\ndef look(): return os.getpid()"
    main = "print(len({run() for _ in range(4)}))"
    workers, _ = run_program(tmp_path, "joblib", "from shop import look", main, shop=shop)
    assert len(list(tmp_path.glob("*.import"))) == 1 + imports * int(workers)


def test_a_second_import_is_not_the_main_process(tmp_path):
    shop = """
import multiprocessing
STARTED = time.time()
if multiprocessing.parent_process() is None or multiprocessing.current_process().name == "MainProcess": os.mkdir("once")
def look(): return 1
"""
    assert run_program(tmp_path, "joblib", "from shop import look", "print(run())", shop=shop) == ("1\n", "")


def test_an_executor_that_replaces_its_workers_compares_only_settings(tmp_path):
    definitions = (
        "import shop\nSTARTED, RATE = time.time(), 1\ndef look(): return STARTED and RATE * shop.square(3)"
    )
    main = """
        def execute():
            with coterie.Executor(1, max_tasks_per_child=1) as executor: return executor.submit(look).result()
        print(look(), execute())
        RATE = 2
        try: execute()
        except coterie.ConfigError as error: print(str(error).splitlines()[1].strip())
    """
    shop = "_known = {}\ndef square(x): return _known.setdefault(x, x * x)"
    output, _ = run_program(tmp_path, "joblib", definitions, main, shop=shop)
    assert output == "9 9\nExecutor(..., settings=['__main__.RATE'])\n"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows native threads")
@pytest.mark.requires(package="polars")
def test_a_pool_that_cannot_fork_refuses_every_difference_and_says_why(tmp_path):
    main = """
        import polars
        polars.DataFrame({"a": [1, 2] * 1000}).group_by("a").len()
        shop.known[1] = 1
        try:
            with coterie.Pool(1) as pool: pool.apply(shop.look)
        except coterie.ConfigError as error: print(error)
    """
    output, _ = run_program(
        tmp_path, "joblib", "import shop", main, shop="known = {}\ndef look(): return known"
    )
    assert "because this process has native threads that polars has started" in output
    assert "Pool(..., settings=['shop.known'])" in output


def test_the_line_of_the_refusal_sends_all_of_many_changed_settings(tmp_path):
    shop = "\n".join(f"RATE_{number} = 1" for number in range(30))
    shop += "\ndef look(): return sum(globals()[f'RATE_{number}'] for number in range(30))"
    main = """
        for number in range(30): setattr(shop, f"RATE_{number}", 2)
        def call(): return joblib.Parallel(2)([joblib.delayed(shop.look)()])
        coterie.joblib.register(make_default=True)
        try: call()
        except coterie.ConfigError as error:
            with eval(str(error).splitlines()[1]): print(*call())
    """
    assert run_program(tmp_path, "joblib", "import shop", main, shop=shop) == ("60\n", "")
