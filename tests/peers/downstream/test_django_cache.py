"""Django's own cases for caches and sessions pass with Coterie's backend. Only Django's source archive has them."""

import os
import re
import tarfile

import django
import pytest

import coterie
from support.programs import output_of, run_python


@pytest.fixture(scope="module")
def django_tests(tmp_path_factory):
    """The directory with the tests of the installed version of Django."""
    directory = tmp_path_factory.mktemp("django")
    options = ["--no-binary", "django", "--no-deps", "--dest", directory]
    output_of("-m", "pip", "download", *options, f"django=={django.__version__}", timeout=200)
    [path] = directory.glob("*.tar.gz")
    with tarfile.open(path) as archive:
        wanted = [each for each in archive if re.match(r"[^/]+/tests/(cache|sessions_tests)/", each.name)]
        archive.extractall(directory, wanted, filter="data")
    [tests] = directory.glob("*/tests")
    return tests


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("label", "skipped"),
    [
        ("django_cache.cases", 3),  # the cases of `MAX_ENTRIES`
        ("sessions_tests.tests.CacheSessionTests", 0),
        ("sessions_tests.tests.CacheDBSessionTests", 0),
    ],
)
def test_djangos_cases_pass(django_tests, label, skipped, monkeypatch, tmp_path):
    monkeypatch.setenv("PYTHONPATH", str(django_tests), prepend=os.pathsep)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data") as member:
        before = member.status().revision
        command = ["-m", "django", "test", label, "--settings=django_cache.settings"]
        process = run_python(*command, env={"COTERIE_URL": member.url})
        assert process.returncode == 0, process.stderr
        assert member.status().revision > before + 20
    assert int(re.search(r"Ran (\d+) tests", process.stderr)[1]) >= 50
    assert re.search(r"^OK.*", process.stderr, re.MULTILINE)[0] == (
        f"OK (skipped={skipped})" if skipped else "OK"
    )
