"""The pytest plugin: options, fixtures, and reports about simulations that failed.

The compiled module is imported only when a test needs it. Pytest loads the plugin in every project of an
environment, so it must also work with old versions of pytest; `pytest.StashKey` needs pytest 7.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import pytest

from coterie.testing import _options
from coterie.testing._options import Options

if TYPE_CHECKING:
    from coterie._cluster.connect.interface_sync import Client
    from coterie._cluster.local.cluster import Cluster
    from coterie.raft import Node
    from coterie.sim import Process, World

# The simulations of each running test.
_worlds: WeakKeyDictionary[object, list[World]] = WeakKeyDictionary()
# The options of the enclosing pytest sessions.
_before: list[Options] = []
# The sessions with simulated tests, each with the test and the fixtures that are running, the innermost last.
_running: WeakKeyDictionary[object, list[object]] = WeakKeyDictionary()
# The fixtures that have been set up and not torn down: for each definition, its name and a token of this use.
_fixtures: WeakKeyDictionary[object, tuple[str, object]] = WeakKeyDictionary()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the options."""
    group = parser.getgroup("coterie", "simulations of coterie.testing")
    group.addoption("--coterie-seed", type=int, metavar="N", help="run only this seed")
    group.addoption("--coterie-seeds", type=int, metavar="N", help="run each test with this many seeds")
    group.addoption(
        "--coterie-shrink",
        type=float,
        metavar="SECONDS",
        help="time limit for shrinking a failure; 0 turns shrinking off",
    )
    group.addoption(
        "--coterie-artefacts",
        default=".coterie",
        metavar="DIRECTORY",
        help="where to save the traces and diagrams of failures, relative to pytest's rootdir (default: .coterie)",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Check the options, and store them where `coterie.testing` reads them."""
    before = _options.current
    root = Path(
        str(getattr(config, "rootpath", None) or vars(config)["rootdir"])
    )  # `rootdir` is for pytest 6.0
    _before.append(before)
    names = "seed", "seeds", "shrink", "artefacts"
    seed, seeds, shrink, artefacts = (config.getoption(f"--coterie-{name}") for name in names)
    if seeds is not None and seeds < 1:
        raise pytest.UsageError(f"--coterie-seeds {seeds}: a test needs at least one seed")
    # The negated comparison also refuses NaN.
    if shrink is not None and not shrink >= 0:
        raise pytest.UsageError(f"--coterie-shrink is {shrink}; it must be a number of seconds, 0 or more")
    # Carry over `before.replay`, because `coterie.testing.replay` sets that option before it starts this session.
    _options.current = Options(seed, seeds, shrink, root / artefacts, root, before.test, before.replay)


def pytest_unconfigure() -> None:
    """Restore the previous options, because a pytest session may run inside another one."""
    _options.current = _before.pop()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Begin to note who writes to the stores in memory, if any test needs to know."""
    if any(getattr(getattr(item, "function", None), _options.MARK, False) is True for item in session.items):
        _running[session] = [None]


def _note_author(session: pytest.Session) -> None:
    """Attribute the latest writes to what is running."""
    if session in _running and "coterie._cluster.client.connections" in sys.modules:
        from coterie.testing._stores import note_author  # the extension is loaded by now

        note_author(_running[session][-1])


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Generator[None, Any, None]:
    """Note what a fixture writes to the stores in memory."""
    if (running := _running.get(request.session)) is None:
        yield
        return
    _note_author(request.session)
    running.append(token := object())
    _fixtures[fixturedef] = fixturedef.argname, token
    yield
    _note_author(request.session)
    running.pop()


def pytest_fixture_post_finalizer(fixturedef: Any) -> None:
    """Forget a fixture that has ended."""
    _fixtures.pop(fixturedef, None)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Store whose keys a simulated test begins with."""
    names = getattr(item, "fixturenames", ())
    fixtures = [token for name, token in _fixtures.values() if name in names]
    _options.current.authors = [*_running.get(item.session, ()), *fixtures]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Store the id of the test for the reports of its failures."""
    if item.session in _running:
        _note_author(item.session)
        _running[item.session] = [object()]
    # Take the path from the item, because `nodeid` lacks it if the file is outside of pytest's root directory.
    path = item.path if hasattr(item, "path") else item.fspath  # `fspath` is for pytest 6
    _options.current.test = f"{path}::{item.nodeid.partition('::')[2]}"
    _options.current.discard_output = functools.partial(_discard_output, item.config.pluginmanager)


def _discard_output(plugins: pytest.PytestPluginManager) -> Callable[[], object]:
    """Forget the captured output and log of the running test. Return a function that brings the log back."""
    if (capture := plugins.getplugin("capturemanager")) is not None:
        capture.read_global_capture()
    # The fixture `caplog` has another handler, and keeps its records.
    handler = getattr(plugins.getplugin("logging-plugin"), "report_handler", None)
    if handler is None:
        return lambda: None
    restore_log = functools.partial(handler.setStream, handler.stream)
    handler.reset()
    return restore_log


@pytest.fixture
def coterie_seed() -> int:
    """The seed of ``--coterie-seed``; 0 if none is given."""
    return _options.current.seed or 0


@pytest.fixture
def coterie_world(request: pytest.FixtureRequest, coterie_seed: int) -> Iterator[Callable[..., World]]:
    """Return a function that creates a :class:`coterie.sim.World`; its default seed is ``coterie_seed``.

    Your invariants are evaluated again at the end of the test, as by :meth:`coterie.sim.World.check`.
    If the test fails and one of its simulations has failed, the report contains the smallest run that still fails.
    """
    from coterie.raft import Node  # the extension is loaded only when a test wants it
    from coterie.sim import World  # the same

    worlds = _worlds.setdefault(request.node, [])

    def make(
        factory: Callable[[int], Node | Process] | None = None, *, members: int = 3, **settings: Any
    ) -> World:
        world = World(factory or Node, members=members, **{"seed": coterie_seed, **settings})
        worlds.append(world)
        return world

    yield make
    worlds.clear()


@pytest.fixture
def coterie_tasks() -> Iterator[Client]:
    """Give every `coterie.tasks.Tasks` object and Django backend a new ``memory:`` client for this test, and return it."""
    from coterie._cluster.connect.following import (
        test_client,  # the extension is loaded only when a test wants it
    )
    from coterie._cluster.connect.interface_sync import connect  # the same

    with connect("memory:", timeout=60) as client:
        test_client.append(client)
        yield client
        test_client.remove(client)


@pytest.fixture
def coterie_cluster() -> Iterator[Cluster]:
    """Start a new `coterie.Cluster` of three members for this test. They are processes, so that `pause` works."""
    from coterie._cluster.local.cluster import Cluster  # the extension is loaded only when a test wants it

    with Cluster(3, processes=True) as cluster:
        yield cluster


@pytest.hookimpl(specname="pytest_runtest_call", trylast=True)
def pytest_runtest_call_ended(item: pytest.Item) -> None:
    """Evaluate the invariants of the simulations of a test that has just passed."""
    __tracebackhide__ = True
    for world in _worlds.get(item, ()):
        from coterie.sim._shrink import failure_of  # the fixture has loaded the extension

        # The test may have expected a violation.
        if failure_of(world) is None:
            world.check()


# This is an old-style hook wrapper, because pluggy before 1.2, as in Debian 12, does not support the new style.
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, None]:
    """Add the reports of the failed simulations to the report of a failed test."""
    outcome = yield
    report: pytest.TestReport = outcome.get_result()
    if call.when == "call" and call.excinfo is not None and (worlds := _worlds.get(item)):
        from coterie.testing._worlds import story_of  # the fixture has loaded the extension

        report.sections += [("simulated world", story) for story in map(story_of, list(worlds)) if story]


def pytest_sessionfinish(session: pytest.Session) -> None:
    """In a pytest-xdist worker, send the data for the summary to the process that writes the summary."""
    output = getattr(session.config, "workeroutput", None)
    if output is not None:
        options = _options.current
        output["coterie"] = [*map(str, options.saved)], options.summaries


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: object) -> None:
    """Collect the data for the summary from a worker of pytest-xdist that has ended."""
    saved, summaries = getattr(node, "workeroutput", {}).get("coterie", ((), ()))
    _options.current.saved.extend(map(Path, saved))
    _options.current.summaries.extend(summaries)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List what the simulated tests have tried, and the saved failures."""
    sections = {
        "what the simulations have tried": _options.current.summaries,
        "failed simulations": [*map(_options.shown, _options.current.saved)],
    }
    for title, lines in sections.items():
        if lines:
            terminalreporter.section(title)
            terminalreporter.write_line("\n".join(lines))
