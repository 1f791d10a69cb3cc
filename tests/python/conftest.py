"""Fixtures and hooks that the tests share."""

from __future__ import annotations

import contextlib
import gc
import importlib
import importlib.util
import os
import pkgutil
import re
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest
import threadpoolctl
from hypothesis import HealthCheck, settings

import coterie
from support.actors.simulation import SIMULATION, nothing_is_saved, pytest_pyfunc_call, summaries  # noqa: F401 - for pytest
from support.consoles import pytest_configure  # noqa: F401 - a hook
from support.systems import is_wine, skip_on_windows, wake_event_loops_each_second

IS_LINUX_CI = sys.platform == "linux" and "CI" in os.environ
# `make test` installs the group `quick-test` of pyproject.toml, which lacks xarray and the other large packages.
HAS_LARGE_PACKAGES = importlib.util.find_spec("xarray") is not None
MISSING_PACKAGE = re.compile(r"^E +ModuleNotFoundError: (?!No module named '(coterie|support))", re.MULTILINE)
# The files about workers that start and die.
RACY_POOL_TESTS = ("tests/python/pool/test_failures.py::", "tests/python/pool/test_pool.py::")

# No example fails because the machine is busy.
settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")

if is_wine():
    wake_event_loops_each_second()


def public_modules() -> list[ModuleType]:
    """``coterie`` and all its installed modules that have no underscore in their path."""
    names = [module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.")]
    public = [name for name in names if not any(part.startswith("_") for part in name.split("."))]
    return [coterie, *(importlib.import_module(name) for name in sorted(public))]


def pytest_collection_finish() -> None:
    """Hide the million objects of the collected tests from the garbage collector, which takes seconds to visit them."""
    gc.freeze()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give the marker `ci` to the tests of pools in which races are most likely."""
    if item.nodeid.startswith(RACY_POOL_TESTS):
        item.add_marker(pytest.mark.ci)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests for other systems, and those of packages that have no wheel or that only some targets install."""
    for marker in item.iter_markers("unix"):
        skip_on_windows(*marker.args)
    for marker in item.iter_markers("requires"):
        if importlib.util.find_spec(marker.kwargs["package"]) is None:
            pytest.skip(f"{marker.kwargs['package']} is not installed")


def skip_if_a_large_package_is_missing(report: pytest.CollectReport | pytest.TestReport) -> None:
    """Unless the large packages are installed, turn a failure to import another project's package into a skip."""
    if report.failed and not HAS_LARGE_PACKAGES and MISSING_PACKAGE.search(report.longreprtext):
        report.outcome = "skipped"
        report.longrepr = (report.fspath, 0, "needs a package that `make set-up-tests` installs")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    report = yield
    skip_if_a_large_package_is_missing(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    """In CI, fail a test that lacks a package but not the marker `requires`, because no other target would run it."""
    report = yield
    skip_if_a_large_package_is_missing(report)
    lacks_package = report.skipped and "could not import" in str(report.longrepr)
    if lacks_package and IS_LINUX_CI and not item.get_closest_marker("requires"):
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr[2]}. Mark the test with `pytest.mark.requires(package=…)`"
    return report


def pytest_report_header() -> list[str]:
    """Report which package is tested: a wheel, or the source tree after `make dev`."""
    return [f"coterie {coterie.__version__} in {Path(coterie.__file__).parent}"]


@pytest.fixture(scope="session", autouse=True)
def openmp_starts_no_threads() -> None:
    """Keep scikit-learn's loops on one thread, or no pool of a later test in this process could fork its workers."""
    if "sklearn" in sys.modules:
        threadpoolctl.threadpool_limits(1, user_api="openmp")


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Delete a test's large files at once: each member preallocates 80 MB, which adds up to many gigabytes.

    The directory stays, because it may be the working directory of a process that outlives the test.
    """
    yield tmp_path
    for directory, _, names in os.walk(tmp_path):
        for name in names:
            with contextlib.suppress(OSError):
                if Path(directory, name).lstat().st_size >= 1 << 20:
                    Path(directory, name).unlink()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run tests that have the parameter ``public_module`` once for each public module."""
    if "public_module" in metafunc.fixturenames:
        modules = public_modules()
        metafunc.parametrize("public_module", modules, ids=[module.__name__ for module in modules])


class Backend(NamedTuple):
    """The address and the settings with which clients connect to a backend."""

    url: str
    settings: dict[str, Any]


@pytest.fixture(scope="session")
def cluster() -> Iterator[coterie.Cluster]:
    """Three members on real sockets and disks, shared by all tests that do not change the members."""
    with coterie.Cluster(3) as cluster:
        yield cluster


@pytest.fixture(params=["memory", "cluster", SIMULATION])
def backend(request: pytest.FixtureRequest) -> Backend:
    """Each backend in turn, because clients promise the same over all backends."""
    if request.param in ("memory", SIMULATION):
        return Backend(f"memory:{uuid.uuid4()}", {})
    cluster: coterie.Cluster = request.getfixturevalue("cluster")
    return Backend(cluster.url, {"secret": cluster.secret})


@pytest.fixture
def connect():
    """A function that connects clients to one cluster in memory, and closes them when the test ends."""
    url = f"memory:{uuid.uuid4()}"
    with contextlib.ExitStack() as clients:

        def connect():
            return clients.enter_context(coterie.connect(url, timeout=30))

        connect()  # the cluster lives as long as a client is connected to it
        yield connect
