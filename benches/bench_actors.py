"""How fast tests of applications find each bug of `examples/application_faults`, and how long its fix takes to pass.

Each bug is also tried in a larger application: with 1,000 harmless statements and 50 reads in front of it, and an actor
that writes a heartbeat. `--seeds 10000` also shows that the fixes raise no false alarm. `bench_races.py` has the peers.
"""

import argparse
import ast
import re
import runpy
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path

from coterie.testing import _options

EXAMPLES = Path(__file__).parents[1] / "examples/application_faults"
HEARTBEAT = """
def heartbeat(client):
    import time
    while True:
        client.kv["heartbeat"] = str(time.time())
        time.sleep(1)
"""


def padding(function: ast.FunctionDef | ast.AsyncFunctionDef) -> list[ast.stmt]:
    wait = "await " * isinstance(function, ast.AsyncFunctionDef)
    lines = ["fields = []", "reader = client" if wait else "reader = coterie.connect()"]
    for number in range(1000):
        lines.append(f"fields.append({number} * 2)" if number % 2 else f"field = str({number})")
        if not number % 20:
            lines.append(f"{wait}reader.kv.get('settings/{number}')")
    return ast.parse("\n".join(lines)).body


def padded(source: str) -> str:
    """Return the source of an example in a larger application."""
    module = ast.parse(source + HEARTBEAT)
    for node in module.body:
        name = getattr(node, "name", "")
        if name == "wrong":
            # If it only returns a function, that one has the bug.
            *_, function = (
                it for it in ast.walk(node) if isinstance(it, (ast.FunctionDef, ast.AsyncFunctionDef))
            )
            function.body[:0] = padding(function)
        elif name.startswith("test_"):
            node.body[:0] = ast.parse("world.start(heartbeat, world.client, daemon=True, restart=True)").body
    return ast.unparse(module)


def measure(path: Path, function: str, seeds: int | None) -> None:
    """Print the seconds that an example takes, and the run that has found its bug."""
    names = runpy.run_path(str(path))
    [test] = [value for name, value in names.items() if name.startswith("test_")]
    _options.current.seeds = seeds
    began = time.perf_counter()
    try:
        test(names[function])
    except Exception as failure:  # noqa: BLE001 - each bug has its own kind of failure
        run = re.findall(r"^seed \d+, (.*)", failure.__notes__[-1], flags=re.MULTILINE)[0]
    else:
        run = ""
    if bool(run) != (function == "wrong"):
        raise SystemExit(f"{path.name}: {function} {'has failed' if run else 'has passed'}")
    print(f"{time.perf_counter() - began:.1f} s{f' ({run})' if run else ''}")


def in_new_process(path: Path, function: str, *options: str) -> str:
    """Measure in a process of its own, because an example may configure Django."""
    command = [sys.executable, __file__, "--only", str(path), function, *options]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(result.stderr[-2000:])
    return result.stdout.strip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, help="how many seeds each fix runs")
    parser.add_argument("--only", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.only:
        measure(Path(options.only[0]), options.only[1], options.seeds)
        return
    seeds = [f"--seeds={options.seeds}"] if options.seeds else []
    print("| Bug | Time to the report | In a larger application | Time of the fix |\n|---|---|---|---|")
    for path in sorted(EXAMPLES.glob("test_*.py")):
        source = path.read_text(encoding="utf-8")
        if "django" in source and find_spec("django") is None:
            continue
        with tempfile.TemporaryDirectory() as directory:
            (larger := Path(directory, path.name)).write_text(padded(source), encoding="utf-8")
            times = (
                in_new_process(path, "wrong"),
                in_new_process(larger, "wrong"),
                in_new_process(path, "right", *seeds),
            )
        print(f"| {path.stem.removeprefix('test_').replace('_', ' ')} | {' | '.join(times)} |", flush=True)


if __name__ == "__main__":
    main()
