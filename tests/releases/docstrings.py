"""Runs the examples in a release's docstrings. The release's own test would find those of the installed package."""

import ast
import contextlib
import doctest
import importlib
from pathlib import Path

import pytest

import coterie.array

SOURCE = Path(__file__).parents[2] / "python"
OPTIONS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
# These packages have no public names.
INTERNAL = {"_base", "_distributed", "_engine"}


def find_examples():
    for file in sorted(SOURCE.rglob("*.py*")):
        path = file.relative_to(SOURCE)
        if file.suffix not in (".py", ".pyi") or INTERNAL.intersection(path.parts):
            continue
        source = file.read_text(encoding="utf-8")
        if ">>>" not in source:
            continue
        module = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
        for node in ast.walk(ast.parse(source)):
            text = ast.get_docstring(node) if isinstance(node, DOCUMENTED) else None
            if text and ">>>" in text:
                marks = [pytest.mark.requires(package="h5py")] if "import h5py" in text else []
                yield pytest.param(module, text, id=f"{module}:{getattr(node, 'lineno', 1)}", marks=marks)


@pytest.mark.usefixtures("nothing_is_saved")
@pytest.mark.parametrize(("module", "text"), list(find_examples()))
def test_docstring(module, text, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {"__name__": module, "da": coterie.array}
    with contextlib.suppress(ImportError):  # a private module may have moved
        names |= vars(importlib.import_module(module))
    example = doctest.DocTestParser().get_doctest(text, names, module, None, 0)
    report = []
    results = doctest.DocTestRunner(verbose=False, optionflags=OPTIONS).run(example, out=report.append)
    assert results.failed == 0, "".join(report)
