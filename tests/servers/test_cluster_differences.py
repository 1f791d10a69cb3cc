"""A cluster gets only the source that tasks need and the globals that are named. A worker that differs is refused."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster_servers import DaskServer

from support.programs import output_of, read_program

pytestmark = pytest.mark.timeout(300)

RULES = read_program(__file__, "rules.py")
SCRIPT = read_program(__file__, "count_allowed.py")
NAMED = ["rules.BLOCKED"]
REFUSAL = "differ from the program's: rules.BLOCKED."


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "rules.py").write_text(RULES)
    (tmp_path / "main.py").write_text(SCRIPT)
    return tmp_path


@pytest.fixture
def server() -> Iterator[DaskServer]:
    """A cluster to which the test adds its own workers."""
    with DaskServer(0) as server:
        yield server


def count(project: Path, engine: str, way: str, *steps: tuple[int, object]) -> list[str]:
    return output_of("-B", project / "main.py", engine, way, *map(repr, steps)).splitlines()


def run(directory: Path, engine: str, main: str, **modules: str) -> str:
    """Run a script in which `there` calls a function on the cluster, and prints its result or the refusal."""
    for name, source in modules.items():
        (file := directory / f"{name.replace('__', '/', 1)}.py").parent.mkdir(exist_ok=True)
        file.write_text(source)
    (directory / "main.py").write_text(
        "import sys, coterie\n"
        "def there(*call, **options):\n"
        "    with coterie.Pool(1, engine=sys.argv[1], **options) as pool:\n"
        "        try: print(pool.submit(*call).result())\n"
        "        except coterie.ConfigError as error: print(*str(error).splitlines())\n" + main
    )
    return output_of("-B", directory / "main.py", engine)


def importing_from(directory: Path, statement: str = "pass") -> str:
    return f"import sys; sys.dont_write_bytecode = True; sys.path.append({str(directory)!r}); {statement}"


@pytest.mark.parametrize("way", ["bag", "array", "block", "pool", "executor", "joblib"])
def test_workers_get_a_changed_global_only_if_it_is_named(
    project: Path, cluster_address: str, way: str
) -> None:
    steps = (0, None), (1000, None), (1000, NAMED), (29_000, NAMED), (1000, []), (1000, False), (0, None)
    unchanged, refusal, *counts = count(project, cluster_address, way, *steps)
    assert REFUSAL in refusal
    assert [unchanged, *counts] == ["300", "290", "10", "300", "300", "300"]


def test_nothing_else_is_sent(tmp_path: Path, dask_address: str) -> None:
    """This replaces a private function of Dask, and fails without it."""
    shop = (
        "RATE = TOKEN = None\ndef repeat(word): return word * RATE\nif __name__ == '__main__': import account"
    )
    main = read_program(__file__, "record_messages.py")
    output = run(tmp_path, dask_address, main, shop=shop, account="PASSWORD = 'password-in-source'")
    assert output.strip() == "['needed source']"


def test_tasks_get_the_modules_that_they_reach(tmp_path: Path, cluster_address: str) -> None:
    modules = {
        "late": "def double(x):\n    from parts import two\n    return two.TWO * x",
        "parts____init__": "",
        "parts__two": "from .one import ONE\nTWO = 2 * ONE",
        "parts__one": "ONE = 1",
        "boxes": "class Box:\n    size = 5",
        "inner": "SIZE = 6",
        "unrelated": "RATE = 1",
    }
    main = """
import boxes, inner, late, parts.two, unrelated
from coterie import bag
unrelated.RATE = 2
def size():
    import inner
    return inner.SIZE
there(late.double, 2)
there(getattr, boxes.Box(), "size")
there(size)
kept = bag.from_sequence([boxes.Box()]).persist(engine=sys.argv[1])
print(*kept.map(lambda box: box.size).compute(settings=["unrelated.RATE"]))
"""
    assert run(tmp_path, cluster_address, main, **modules).split() == ["4", "5", "6", "5"]


def test_the_plugins_that_an_import_loads_are_sent(tmp_path: Path, cluster_address: str) -> None:
    host = "import importlib\nFOUND = []\nfor name in 'ab': importlib.import_module(f'plugin_{name}')"
    plugins = {f"plugin_{name}": f"import host\nhost.FOUND.append({name!r})" for name in "ab"}
    main = "import host\nfrom coterie import bag\nthere(lambda: ''.join(host.FOUND))\n"
    main += "print(*bag.from_sequence([1]).map(lambda at: host.FOUND[at]).compute(engine=sys.argv[1], settings=[]))"
    assert run(tmp_path, cluster_address, main, host=host, **plugins).split() == ["ab", "b"]


def test_a_module_that_no_import_statement_names_is_not_used_unchecked(
    tmp_path: Path, server: DaskServer
) -> None:
    server.add_worker("--no-nanny", before=importing_from(tmp_path))
    main = """
import importlib, plugin
plugin.RATE = 2
for options in ({}, {"settings": False}, {"settings": ["plugin"]}):
    there(lambda: importlib.import_module("plugin").RATE, **options)
there(lambda: plugin.RATE, settings=[])
"""
    refusal, *rates = run(tmp_path, server.address, main, plugin="RATE = 1").splitlines()
    assert "Add `import plugin` to your function" in refusal
    assert rates == ["1", "2", "1"]


def test_a_named_value_that_workers_cannot_load_is_refused_each_time(
    tmp_path: Path, dask_address: str
) -> None:
    broken = "class Broken(Exception):\n    def __reduce__(self): return int, ('x',)\nVALUE = None"
    main = "import broken\nbroken.VALUE = broken.Broken()\n"
    main += "for _ in range(2): there(lambda: broken.VALUE, settings=['broken.VALUE'])"
    first, second = run(tmp_path, dask_address, main, broken=broken).splitlines()
    assert "broken" in first
    assert first == second


def test_a_named_value_does_not_stay_in_a_workers_own_module(project: Path, server: DaskServer) -> None:
    server.add_worker("--no-nanny", before=importing_from(project, "import rules"))
    main = "import rules\nrules.BLOCKED.add(1)\n"
    main += f"for settings in ({NAMED}, []): there(lambda: len(rules.BLOCKED), settings=settings)"
    assert run(project, server.address, main).split() == ["1", "0"]


def test_a_persisted_array_needs_its_settings_no_more(tmp_path: Path, dask_address: str) -> None:
    main = "import scale, coterie.array as da\nscale.RATE = 3\nx = da.ones(8).map_blocks(scale.apply, dtype=float)\n"
    main += "print(x.persist(engine=sys.argv[1], settings=['scale.RATE']).sum().compute())"
    assert (
        run(tmp_path, dask_address, main, scale="RATE = 1\ndef apply(x): return x * RATE").strip() == "24.0"
    )


def test_a_later_worker_with_another_value_is_refused(tmp_path: Path, server: DaskServer) -> None:
    for name, before in (("usual", "pass"), ("other", "import os; os.environ['SHOP_OUTPUT'] = 'elsewhere'")):
        server.add_worker("--no-nanny", f"--resources={name}=1", before=before)
    place = "import os\nOUTPUT = os.environ.get('SHOP_OUTPUT')\ndef get(): return OUTPUT"
    main = "import place\nthere(place.get, resources={'usual': 1})\nthere(place.get, resources={'other': 1})"
    usual, other = run(tmp_path, server.address, main, place=place).splitlines()
    assert usual == "None"
    assert "place.OUTPUT" in other


def test_of_a_module_that_workers_have_only_the_settings_are_compared(
    tmp_path: Path, server: DaskServer
) -> None:
    server.add_worker(
        "--no-nanny", before=importing_from(tmp_path, "import os; os.environ['SHOP_HOST'] = 'b'")
    )
    shop = """
import os, time
STARTED, HOST, RATE, known = time.time(), os.environ.get("SHOP_HOST", "a"), 2, {}
def charge(x): return known.setdefault(x, RATE * x)
"""
    main = "import shop\nshop.charge(1)\nthere(shop.charge, 2)\nshop.RATE = 3\nthere(shop.charge, 3)"
    result, refusal = run(tmp_path, server.address, main, shop=shop).splitlines()
    assert result == "4"
    assert "program's: shop.RATE." in refusal
    assert "Pool(..., settings=['shop.RATE'])" in refusal


def test_of_a_module_whose_source_is_sent_every_difference_is_refused(
    tmp_path: Path, dask_address: str
) -> None:
    shop = "known = {}\ndef count(): return len(known)"
    main = "import shop\nshop.known[1] = 1\nthere(shop.count)"
    assert "program's: shop.known." in run(tmp_path, dask_address, main, shop=shop)


def test_programs_that_share_a_worker_keep_their_own_modules(tmp_path: Path, server: DaskServer) -> None:
    server.add_worker("--no-nanny", "--nthreads=4")
    twin = "import time\nRATE = 0\ndef get(_):\n    time.sleep(0.01)\n    import twin\n    return twin.RATE"
    main = """
import twin
twin.RATE = 1
with coterie.Pool(2, engine=sys.argv[1], settings=["twin.RATE"]) as named:
    with coterie.Pool(2, engine=sys.argv[1], settings=[]) as plain:
        maps = [pool.map_async(twin.get, range(20), 1) for pool in (named, plain)]
        print([set(each.get()) for each in maps])
"""
    assert run(tmp_path, server.address, main, twin=twin).strip() == "[{1}, {0}]"


@pytest.mark.parametrize("before", ["pass", "import rules"], ids=["imported by a task", "imported earlier"])
def test_a_worker_with_other_code_is_refused_before_it_runs(
    project: Path, server: DaskServer, before: str
) -> None:
    (own := project / "worker").mkdir()
    (own / "rules.py").write_text(RULES)
    server.add_worker("--no-nanny", before=importing_from(own, before))
    (project / "rules.py").write_text(f"# A comment changes nothing.\n{RULES}")
    assert count(project, server.address, "bag", (0, None)) == ["300"]

    (project / "rules.py").write_text(RULES.replace("LOWEST = 0", "LOWEST = 100"))
    for way in ("bag", "pool"):
        (refusal,) = count(project, server.address, way, (0, []))
        assert "has other code for the module rules" in refusal


def test_workers_run_each_edit_that_ipython_reloads(tmp_path: Path, dask_address: str) -> None:
    (tmp_path / "main.py").write_text(read_program(__file__, "edit_with_autoreload.py"))
    output = output_of("-B", tmp_path / "main.py", dask_address, env={"IPYTHONDIR": str(tmp_path)})
    assert output.split() == ["1", "2", "3", "4", "5"]


def test_the_error_of_an_engine_names_why_its_import_fails(tmp_path: Path) -> None:
    main = "try: coterie.Pool(engine='dask')\nexcept coterie.ConfigError as error: print(error)"
    assert "missing_dependency" in run(tmp_path, "", main, distributed="import missing_dependency")


def test_a_global_that_the_initializer_assigns_belongs_to_its_pool(
    tmp_path: Path, cluster_address: str
) -> None:
    fees = "RATE = TAX = 1\ndb = None\ndef connect():\n    global db\n    db = 'open'\ndef read(): return RATE, db"
    main = """
import fees
def prepare():
    fees.connect()
    fees.RATE = 9
there(fees.read, initializer=prepare)
there(fees.read)
prepare()
there(fees.read, initializer=prepare)
there(fees.read)
fees.TAX = 2
there(fees.read, initializer=prepare)
"""
    *results, without, unassigned = run(tmp_path, cluster_address, main, fees=fees).splitlines()
    assert results == ["(9, 'open')", "(1, None)", "(9, 'open')"]
    assert "program's: fees.RATE, fees.db." in without
    assert "program's: fees.TAX." in unassigned


def test_a_module_that_the_program_has_not_imported_gets_advice(tmp_path: Path, dask_address: str) -> None:
    main = "def load(): import unused\ntry: there(load)\nexcept ImportError as error: print(error.__notes__)"
    assert "import it before the call" in run(tmp_path, dask_address, main, unused="")
