"""A short test of an installed Coterie, and of the README's examples, which needs nothing but the wheel."""

import importlib.util
import pathlib
import pickle
import pkgutil
import re
import subprocess
import sys
import tempfile

import coterie

# Modules that need a package that is optional, such as NumPy, Django or OpenTelemetry.
OPTIONAL = (
    "coterie.testing._plugin",
    "coterie.django",
    "coterie.joblib",
    "coterie.limits",
    "coterie.array",
    "coterie.ml",
    "coterie._base.borrowed.netcdf_chunks",
    "coterie.bag._unfused",
    "coterie.balance.httpx",
    "coterie.balance.requests",
    "coterie._distributed.dask",
    "coterie._distributed.ray",
    "coterie._cluster.backends.zookeeper.session",
    "coterie.tasks._program.tracing",
)
# Some of its modules are for one system. The others import those that they need.
SYSTEM = "coterie._base.system."
# This line makes a program start its workers as on macOS and Windows.
SPAWN = 'import multiprocessing; multiprocessing.set_start_method("spawn", force=True)\n'
EXAMPLE = re.compile(r"^```python\n(.*?)^```$(?:\n\n```text\n(.*?)^```$)?", flags=re.MULTILINE | re.DOTALL)


def check_example(source: str, expected: str) -> None:
    """Run a program from a file, because spawned workers do not import a program that is given with `-c`."""
    with tempfile.TemporaryDirectory() as directory:
        script = pathlib.Path(directory, "example.py")
        script.write_text(source, encoding="utf-8")
        output = subprocess.check_output([sys.executable, script], cwd=directory, text=True, timeout=100)
    assert output == expected, f"{source}\nhas printed:\n{output}"


def main() -> None:
    assert pathlib.Path(coterie.__file__).is_relative_to(sys.prefix), coterie.__file__
    modules = sorted(
        module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.", onerror=lambda _: None)
    )
    for name in (name for name in modules if not name.startswith((*OPTIONAL, SYSTEM))):
        importlib.import_module(name)
    for name in coterie.__all__:
        assert getattr(coterie, name) is not None, name
    ring = coterie.ConsistentHash(["a", "b", "c"])
    assert pickle.loads(pickle.dumps(ring)).get("key") == ring.get("key")
    with coterie.Pool(2) as pool:
        assert pool.map(abs, range(-3, 0)) == [3, 2, 1]
    # The options take their help from a docstring, whose indentation depends on the version of Python.
    options = subprocess.check_output([sys.executable, "-m", "coterie", "member", "--help"], text=True)
    assert re.search(r"--quota \S+\s+\w+ \w+ \w+", options), options
    assert pathlib.Path(coterie.__file__).with_name("py.typed").exists()
    readme = (pathlib.Path(__file__).parents[1] / "README.md").read_text(encoding="utf-8")
    examples = EXAMPLE.findall(readme)
    assert examples
    has_numpy = importlib.util.find_spec("numpy") is not None
    runnable = [(code, output) for code, output in examples if has_numpy or "coterie.array" not in code]
    for code, output in runnable:
        check_example(code, output)
        check_example(SPAWN + code, output)
    print(f"smoke: coterie {coterie.__version__}, {len(modules)} modules, {len(coterie.__all__)} names")
    print(f"smoke: {len(runnable)} of the README's {len(examples)} programs have run")


if __name__ == "__main__":
    main()
