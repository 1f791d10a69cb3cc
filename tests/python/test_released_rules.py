"""Which tests of a release drop out, and when a difference is allowed: see tests/releases."""

import runpy
import shutil
from pathlib import Path

import pytest

from support.programs import run_python

RELEASED = Path(__file__).parents[1] / "releases"
RULES = runpy.run_path(str(RELEASED / "private_names.py"))


@pytest.mark.parametrize(
    ("source", "drops_out"),
    [
        ("from coterie._pool import cpus\ndef test(): cpus.available()", True),
        ("from coterie._pool import cpus\ndef test(): pass", False),
        ("from coterie.testing import _options as options\ndef test(): options", True),
        ("def test(pool): pool._runtime", True),
        ("def core(pool): return pool._runtime\ndef test(core): pass", True),
        ("def core(pool): pool._runtime\n@pytest.mark.usefixtures('core')\ndef test(): pass", True),
        ("PROGRAM = 'import coterie._pool'\ndef run(): PROGRAM\ndef test(): run()", True),
        ("def test(): coterie.__version__, sys._getframe(), os._exit(1)", False),
        ("def test(): app._runtime", False),
    ],
)
def test_only_a_test_that_uses_a_private_name_drops_out(source, drops_out):
    assert ("test" in RULES["find_dependents"](source, {"_runtime", "_exit"})) == drops_out


def test_only_imports_of_vanished_private_names_are_rewritten():
    kept = "from coterie import Pond\nfrom coterie._base import ports\n"
    source = kept + "from coterie._old import (\n    sizes,\n)\n"
    moved = {"coterie._old.sizes": "coterie._base.sizes"}
    assert RULES["redirect_imports"](source, moved) == kept + "from coterie._base import sizes as sizes\n\n\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "reason", "status"),
    [
        ("assert False", None, 1),
        ("assert False", "wording: a clearer message", 0),
        ("assert True", "wording: a clearer message", 1),
        ("assert False", "taste: it is closer to Dask", 4),
        ("__import__('private_names').Vanished('helper')()", None, 1),
    ],
)
def test_a_difference_needs_a_true_line_with_a_reason(body, reason, status, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("private_names.py", "release_plugin.py"):
        shutil.copy(RELEASED / name, tmp_path)
    line = f'"test_old.py::test" = "{reason}"' if reason else ""
    Path("releases.toml").write_text(f"examples = []\nnot-programs = []\n[differences.1]\n{line}")
    Path("test_old.py").write_text(
        f"import pytest\n@pytest.mark.parametrize('_', range(51))\ndef test(_): {body}"
    )
    result = run_python("-m", "pytest", "-p", "release_plugin", "--release=1", "--tb=no")
    assert result.returncode == status, result.stdout + result.stderr
