"""Run the notebooks and compare their output with the committed output; --write saves the new output.

Text must be equal, and so must our own drawings: SVG, and the HTML around it. Other pictures only have to be
in the same places, because their bytes depend on the version of the library that draws them. Of a player, only the
sentences must be equal, so that a change of its script does not outdate every notebook. The output of
a live player is not saved, because it works only with its kernel.
"""

import argparse
import re
import sys
from hashlib import sha256
from pathlib import Path
from typing import Any

import nbformat
from nbclient import NotebookClient

DIRECTORY = Path("notebooks")
BYTES_MAX = 1_000_000
WIDGET = "application/vnd.jupyter.widget-view+json"
PLAYER = re.compile(r"<coterie-player-.*?<pre>(.*?)</pre>.*?</script>", flags=re.DOTALL)


def main() -> str | None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--write", action="store_true")
    parser.add_argument("paths", nargs="*", type=Path, help="the notebooks to run (default: all)")
    args = parser.parse_args()
    paths = args.paths or sorted(DIRECTORY.glob("*.ipynb"))
    if not paths:
        return f"no notebooks in {DIRECTORY}/: this looks in the wrong place"
    changed = []
    for path in paths:
        committed = nbformat.read(path, as_version=4)
        executed = execute(path)
        if args.write:
            nbformat.write(executed, path)
        elif outputs(committed) != outputs(executed):
            changed += [f"{path}: {line}" for line in differences(outputs(committed), outputs(executed))]
        if path.stat().st_size > BYTES_MAX:
            return f"{path} has more than {BYTES_MAX:,} bytes: show shorter runs or fewer pictures"
        print(f"{path}: {len(executed.cells)} cells")
    print(f"notebooks: {len(paths)} run")
    if changed:
        return "\n".join([*changed, "the output has changed: check it, then run `make write-notebooks`"])
    return None


def execute(path: Path) -> Any:
    notebook = nbformat.read(path, as_version=4)
    # Join streams, because they are split into messages differently in each run.
    NotebookClient(
        notebook,
        timeout=300,
        kernel_name="python3",
        coalesce_streams=True,
        resources={"metadata": {"path": str(DIRECTORY)}},
    ).execute()
    for cell in notebook.cells:
        cell.metadata.pop("execution", None)  # time stamps
        if cell.cell_type == "code":
            cell.outputs = [output for output in cell.outputs if WIDGET not in output.get("data", {})]
    notebook.metadata = {
        "kernelspec": notebook.metadata.get("kernelspec", {}),
        "language_info": {"name": "python"},
    }
    return notebook


def outputs(notebook: Any) -> list[list[Any]]:
    return [[comparable(output) for output in cell.get("outputs", [])] for cell in notebook.cells]


def comparable(output: Any) -> Any:
    if output.output_type == "stream":
        return output.name, output.text
    if output.output_type == "error":
        return output.ename, output.evalue
    if sentences := PLAYER.findall(output.data.get("text/html", "")):
        return sentences
    drawn = {
        kind: digest(output.data[kind]) for kind in ("image/svg+xml", "text/html") if kind in output.data
    }
    pictures = sorted(kind for kind in output.data if kind.startswith("image/"))
    return drawn or pictures or output.data.get("text/plain")


def digest(text: str) -> str:
    """A short hash of a long text, so that differences can be printed."""
    return sha256(text.encode()).hexdigest()[:16]


def differences(before: list[list[Any]], after: list[list[Any]]) -> list[str]:
    pairs = enumerate(zip(before, after, strict=True))
    return [f"cell {number}: {one!r} became {other!r}" for number, (one, other) in pairs if one != other]


if __name__ == "__main__":
    sys.exit(main())
