"""The pytest plugin in separate projects, as it works for users who have installed the package."""

from __future__ import annotations

import functools
import json
import os
import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from textwrap import dedent
from xml.etree import ElementTree as ET

import pytest

import coterie
import coterie.testing
from coterie import sim
from coterie.testing import _plugin as _pytest
from support.programs import read_program

pytestmark = pytest.mark.usefixtures("nothing_is_saved")

BANK = read_program(__file__, "check_forgetful_counter.py")


class Project:
    """An empty project with some test files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def write(self, name: str, text: str) -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(dedent(text), encoding="utf-8")

    def python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        # Options of the pytest session that runs this test must not reach the project's session.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
        # The plugins of these packages take longer to load than a project's tests take to run.
        environment["PYTEST_ADDOPTS"] = "-p no:hypothesispytest -p no:zarr"
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self.directory,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=100,
        )

    def pytest(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.python("-m", "pytest", "-q", "--color=no", *arguments)


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.mark.slow
def test_the_plugin_is_found_automatically_and_loads_nothing(project: Project) -> None:
    project.write(
        "test_plain.py",
        """
        import sys

        def test_nothing_of_ours_is_compiled_in():
            assert "coterie.testing._plugin" in sys.modules
            assert "coterie._coterie" not in sys.modules
        """,
    )
    done = project.pytest()
    assert done.returncode == 0, done.stdout
    assert "1 passed" in done.stdout


@pytest.mark.slow
def test_a_failure_explains_itself(project: Project) -> None:
    project.write("tests/test_bank.py", BANK)
    done = project.pytest()
    assert done.returncode == 1, done.stdout
    report = done.stdout
    assert "assert len(numbers) == len(set(numbers))" in report, "the test's own line is shown"
    assert "seed 6, simulation 7 of 50, step " in report
    assert "shrunk (faults: 26 -> 1; seconds: 20.000 -> " in report
    assert "n1 crash" in report, "the last events are shown"
    assert "sim.Crash(" in report
    assert "--coterie-seed 6" in report
    saved = project.directory / ".coterie" / "tests-test_bank.py-test_no_number_is_given_twice"
    rows = [json.loads(line) for line in (saved / "trace.jsonl").read_text().splitlines()]
    assert any(row["verb"] == "crash" for row in rows)
    assert ET.fromstring((saved / "picture.svg").read_text()).tag.endswith("svg")
    assert "n1 crashes." in (saved / "player.html").read_text()
    assert "replay" in (saved / "story.txt").read_text()
    assert (project.directory / ".coterie" / ".gitignore").read_text() == "*\n"


@pytest.mark.slow
def test_the_replay_script_fails_in_the_same_way(project: Project) -> None:
    project.write("tests/test_bank.py", BANK)
    project.pytest()
    saved = project.directory / ".coterie" / "tests-test_bank.py-test_no_number_is_given_twice"
    done = project.python(str(saved / "replay.py"))
    assert done.returncode == 1
    assert re.search(r"assert \d+ == \d+", done.stdout)
    assert "AssertionError" in done.stderr


@pytest.mark.slow
def test_the_seed_alone_fails_too(project: Project) -> None:
    project.write("test_bank.py", BANK)
    assert project.pytest("--coterie-seed", "5").returncode == 0
    done = project.pytest("--coterie-seed", "6", "--coterie-shrink", "0")
    assert done.returncode == 1
    assert "seed 6, simulation 1 of 1" in done.stdout
    assert "shrunk" not in done.stdout


@pytest.mark.slow
def test_fewer_seeds_may_see_nothing_and_others_too(project: Project) -> None:
    project.write("test_bank.py", BANK)
    assert project.pytest("--coterie-seeds", "6").returncode == 0
    assert project.pytest("--coterie-seeds", "7").returncode == 1
    refused = project.pytest("--coterie-seeds", "0")
    assert refused.returncode == 4
    assert "at least one seed" in refused.stderr + refused.stdout


@pytest.mark.slow
def test_fixtures_parameters_and_classes_go_with_worlds(project: Project) -> None:
    project.write(
        "test_together.py",
        read_program(__file__, "check_with_fixtures_and_classes.py"),
    )
    done = project.pytest("--coterie-shrink", "5")
    assert "2 passed" in done.stdout, done.stdout
    assert "1 skipped" in done.stdout
    assert "1 failed" in done.stdout
    assert "there is time" in done.stdout


@pytest.mark.slow
def test_worlds_of_the_fixture_get_a_report_too(project: Project) -> None:
    project.write(
        "test_hand.py",
        """
        def test_hand(coterie_world, coterie_seed):
            world = coterie_world(members=3)
            assert world.seed == coterie_seed
            world.invariant("no leader", lambda world: world.leader is None)
            world.run(10)
        """,
    )
    done = project.pytest("--coterie-seed", "3")
    assert "simulated world" in done.stdout
    assert "no leader: does not hold" in done.stdout
    assert "world = sim.World(raft.Node, members=3, seed=3, faults=[])" in done.stdout
    assert (project.directory / ".coterie" / "test_hand.py-test_hand" / "picture.svg").exists()


@pytest.mark.slow
def test_the_register_of_the_guide_is_found_too_hasty_and_its_careful_form_holds(project: Project) -> None:
    example = Path(__file__).parents[3] / "examples" / "replicated_register"
    for path in example.glob("*.py"):
        project.write(path.name, path.read_text(encoding="utf-8"))
    # On a busy machine, the default limit would end the shrinking early.
    hasty = project.pytest("--coterie-seeds", "3", "--coterie-shrink", "90")
    assert hasty.returncode == 1, hasty.stdout
    assert "Not linearizable (register)" in hasty.stdout
    assert "seed 1, simulation 2 of 3" in hasty.stdout
    shrunk = re.search(r"shrunk \(faults: (\d+) -> (\d+); seconds: 600.000 -> (\S+)\)", hasty.stdout)
    assert shrunk is not None
    assert int(shrunk[2]) <= 10 < int(shrunk[1])
    assert float(shrunk[3]) < 60
    test = (example / "test_register.py").read_text(encoding="utf-8")
    project.write("test_register.py", test.replace("from hasty import", "from careful import"))
    careful = project.pytest("--coterie-seeds", "20")
    assert careful.returncode == 0, careful.stdout


def test_a_nondeterministic_test_is_reported_as_such() -> None:
    calls = []

    @coterie.testing.worlds(seeds=1, members=1, faults=[])
    def test(world: sim.World) -> None:
        calls.append(world)
        world.run(1)
        assert len(calls) > 1

    with pytest.raises(AssertionError) as raised:
        test()
    assert "did not occur again" in "".join(raised.value.__notes__)


@pytest.mark.slow
def test_shrinking_does_not_slip_to_another_failure() -> None:
    class Touchy(sim.Process):
        """Raises one exception early, and a different one later."""

        def start(self, now: float, random: sim.Random, records: list[int], out: sim.Outbox) -> None:
            out.set("tick", now + 1.0)
            self.ticks = 0

        def link(self, now: float, peer: int, link: str, out: sim.Outbox) -> None:
            if link != "Up" and self.ticks < 5:
                raise LookupError("early")
            if link != "Up":
                raise RuntimeError("late")

        def expire(self, now: float, timer: str, out: sim.Outbox) -> None:
            self.ticks += 1
            out.set("tick", now + 1.0)

    plan = sim.Faults(sim.FalseEvidence(about=1, start=start, length=0.1) for start in (6.0, 7.0, 8.0))

    @coterie.testing.worlds(lambda id: Touchy(), seeds=1, members=2, faults=plan)
    def test(world: sim.World) -> None:
        world.run(60)

    with pytest.raises(coterie.InvariantViolated, match="late") as raised:
        test()
    assert "-> 1; seconds" in "".join(raised.value.__notes__)


def test_replay_of_a_function_raises_its_exception() -> None:
    @coterie.testing.worlds(seeds=1, members=3, faults=[])
    def test(world: sim.World) -> None:
        world.invariant("nobody crashes", lambda world: all(world.nodes.values()))
        world.run(10)

    test()
    with pytest.raises(coterie.InvariantViolated, match="nobody crashes"):
        coterie.testing.replay(test, seed=1, faults=[sim.Crash(node=2, start=1.0)])
    coterie.testing.replay(test, seed=1, faults=[sim.Crash(node=2, start=1.0)], seconds=0.9)


def test_a_body_that_a_call_does_not_run_is_no_test_that_passed() -> None:
    async def coroutine(world: sim.World) -> None:  # noqa: ARG001 - worlds need it
        raise AssertionError("this must be seen")

    def generator(world: sim.World) -> Iterator[None]:  # noqa: ARG001 - worlds need it
        yield
        raise AssertionError("this must be seen")

    async def stream(world: sim.World) -> AsyncIterator[None]:  # noqa: ARG001 - worlds need it
        yield
        raise AssertionError("this must be seen")

    for body, what in [
        (coroutine, "a coroutine"),
        (generator, "a generator"),
        (stream, "an asynchronous generator"),
        (functools.partial(coroutine), "a coroutine"),
    ]:
        test = coterie.testing.worlds(seeds=2, members=3, seconds=1)(body)
        with pytest.raises(coterie.ConfigError, match=f"returned {what}, so nothing of it has run"):
            test()


@pytest.mark.slow
def test_replay_without_a_simulation_is_an_error(project: Project) -> None:
    project.write(
        "test_it.py",
        """
        import coterie.testing, pytest
        from coterie import testing

        @testing.worlds(seeds=1, members=3, seconds=1)
        def test_holds(world): pass

        def test_plain(): pass

        @pytest.mark.skip
        @testing.worlds(seeds=1, members=3, seconds=1)
        def test_skipped(world): pass
        """,
    )
    project.write(
        "again.py",
        """
        import sys, coterie.testing
        try:
            coterie.testing.replay(sys.argv[1], seed=0, faults=[], seconds=1.0)
        except coterie.ConfigError as error:
            print("refused:", error)
        else:
            print("it held")
        """,
    )
    said = {
        name: project.python("again.py", f"test_it.py::{name}").stdout.splitlines()[-1]
        for name in ("test_holds", "test_plain", "test_skipped", "test_nowhere")
    }
    assert said["test_holds"] == "it held"
    assert "is not decorated with coterie.testing.worlds" in said["test_plain"]
    assert "was skipped" in said["test_skipped"]
    assert (
        "no simulation was run, and pytest finished 'test_it.py::test_nowhere' with exit status 4"
        in said["test_nowhere"]
    )


def test_wrong_settings_are_refused_before_any_world_is_made() -> None:
    with pytest.raises(coterie.ConfigError, match="at least one seed"):
        coterie.testing.worlds(seeds=0)
    with pytest.raises(coterie.ConfigError, match="parameter `world`"):
        coterie.testing.worlds(seeds=1)(lambda: None)

    def test_without_a_world() -> None:
        pass

    with pytest.raises(coterie.ConfigError, match="parameter `world`"):
        coterie.testing.worlds(test_without_a_world)  # type: ignore[arg-type]


@pytest.mark.slow
def test_a_report_lists_the_events_that_decided_an_assertion() -> None:
    @coterie.testing.worlds(
        seeds=1, members=3, seconds=30.0, faults=[sim.Crash(node=2, start=12.0, length=1.0)]
    )
    def test(world: sim.World) -> None:
        crashed = False
        while world.now < world.end:
            world.run(0.5)
            crashed = crashed or world.nodes[2] is None
        assert not crashed

    with pytest.raises(AssertionError) as raised:
        test()
    report = "".join(raised.value.__notes__)
    assert "shrunk (faults: 1 -> 1; seconds: 30.000 -> 30)" in report
    events, _, rest = report.partition("the test went on until 30 s")
    assert rest
    assert "n2 crash" in events
    assert 12.0 <= float(events.splitlines()[-1].split()[1]) < 13.0


@pytest.mark.slow
def test_a_test_that_never_looks_at_the_end_shrinks_all_the_same() -> None:
    plan = [sim.Crash(node=node, start=float(node), length=0.5) for node in (1, 2, 3)]

    @coterie.testing.worlds(seeds=1, members=3, seconds=10.0, faults=plan)
    def test(world: sim.World) -> None:
        while world.now < 10:
            world.run(0.25)
        assert world.statistics["faults"] == {}

    with pytest.raises(AssertionError) as raised:
        test()
    assert "shrunk (faults: 3 -> 1; seconds: 10.000 -> 10)" in "".join(raised.value.__notes__)


class Copies(sim.Process):
    """Member 1 adds up what it is asked to, and the others copy its total."""

    def start(self, now: float, random: sim.Random, records: list[int], out: sim.Outbox) -> None:
        self.total = records[-1] if records else 0
        out.set("share", now + 0.5)

    def request(self, now: float, id: int, request: int, out: sim.Outbox) -> None:
        self.total += request
        out.checkpoint(self.total)
        self.tell(out)

    def receive(self, now: float, sender: int, message: int, out: sim.Outbox) -> None:
        self.total = max(self.total, message)
        out.checkpoint(self.total)

    def expire(self, now: float, timer: str, out: sim.Outbox) -> None:
        self.tell(out)
        out.set("share", now + 0.5)

    def tell(self, out: sim.Outbox) -> None:
        for member in (2, 3):
            out.promise(member, self.total)


class CopiesOnce(Copies):
    """Does not repeat a message that was lost."""

    def expire(self, now: float, timer: str, out: sim.Outbox) -> None:
        pass


@pytest.mark.slow
def test_a_report_shows_the_cause_and_its_replay_passes_after_the_fix() -> None:
    def all_agree(world: sim.World) -> None:
        while world.now < min(30, world.end):
            world.request(1, 1)
            world.run(0.7)
        world.run(5)  # time enough to repeat whatever was lost
        assert len({process.total for process in world.nodes.values()}) == 1

    plan = [sim.Crash(node=2, start=3.0, length=0.1), sim.Drop(rate=1.0, start=29.0, length=2.0)]
    wrong = coterie.testing.worlds(CopiesOnce, seeds=1, faults=plan)(all_agree)
    right = coterie.testing.worlds(Copies, seeds=1, faults=plan)(all_agree)
    right()
    with pytest.raises(AssertionError) as raised:
        wrong()
    report = raised.value.__notes__[0]
    events = report.partition("events:")[2]
    assert re.search(r"n1 lost n[23] \d+", events), report
    assert " set " not in events
    assert " synced " not in events
    call = re.search(r"replay\(\S+ (seed=.*)\)", report)
    assert call is not None
    settings = eval(f"dict({call[1]})")
    assert [type(fault) for fault in settings["faults"]] == [sim.Drop]
    coterie.testing.replay(right, **settings)
    with pytest.raises(AssertionError):
        coterie.testing.replay(wrong, **settings)


class Forgetful(sim.Process):
    """Says that it has stored a value before it is on the disk."""

    def start(self, now: float, random: sim.Random, records: list[str], out: sim.Outbox) -> None:
        self.value = records[-1] if records else None

    def request(self, now: float, id: int, request: str, out: sim.Outbox) -> None:
        self.value = request
        out.checkpoint(request)
        out.answer(id)


@pytest.mark.parametrize("run", [2, 5])
def test_ctrl_c_ends_the_shrinking_and_keeps_the_failure(run: int) -> None:
    runs = []

    @coterie.testing.worlds(sim.Process, members=1, seeds=1)
    def test(world: sim.World) -> None:
        world.run(1)
        runs.append(world)
        if len(runs) == run:
            raise KeyboardInterrupt
        assert world.now < 0.5

    with pytest.raises(AssertionError) as raised:
        test()
    assert "until it was stopped" in raised.value.__notes__[0]


@pytest.mark.slow
def test_a_short_run_is_repeated_with_a_fault_at_one_of_its_steps() -> None:
    def stores(world: sim.World) -> None:
        asked = world.request(1, "x")
        world.run(world.end)
        assert world.answer(asked) is None or world.nodes[1].value == "x"

    coterie.testing.worlds(Forgetful, members=1, faults=sim.Faults.swarm(early=0.0))(stores)()
    with pytest.raises(AssertionError) as raised:
        coterie.testing.worlds(Forgetful, members=1)(stores)()
    report = raised.value.__notes__[0]
    assert "n1 crash" in report
    assert re.search(r"sent this before its records were on disk.*\n .* n1 answer r0", report)


@pytest.mark.slow
def test_the_summary_names_the_failures_that_xdist_workers_have_saved(project: Project) -> None:
    pytest.importorskip("xdist")
    project.write("test_bank.py", BANK)
    done = project.pytest("-n", "2", "--coterie-seed", "6", "--coterie-shrink", "0")
    assert "failed simulations" in done.stdout


def test_hooks_have_the_form_that_old_versions_of_pluggy_know() -> None:
    marked = [
        vars(hook)["pytest_impl"]
        for hook in vars(_pytest).values()
        if "pytest_impl" in getattr(hook, "__dict__", {})
    ]
    assert len(marked) >= 2
    assert not any(options.get("wrapper") for options in marked), "pluggy 1.0 has hookwrapper alone"


def test_the_plugin_loads_under_old_versions_of_pytest(monkeypatch: pytest.MonkeyPatch) -> None:
    # Pytest 6 has no stash, and it loads the plugin in every project of an environment that has Coterie.
    monkeypatch.delattr(pytest, "StashKey")
    assert "pytest_configure" in runpy.run_path(_pytest.__file__)


@pytest.mark.slow
def test_the_protocols_of_the_recipes_hold_and_a_step_that_is_left_out_is_found(project: Project) -> None:
    directory = Path(__file__).parents[3] / "examples" / "simulated_protocols"
    wrong = {
        # A participant that is tired of waiting aborts by itself.
        "test_two_phase_commit.py": ('out.send(COORDINATOR, "ask")', 'self.record("aborted", out)'),
        # A proposer ignores the values that others have accepted.
        "test_paxos.py": ("if accepted == (0, 0) else value", "if True else value"),
    }
    for name, (before, after) in wrong.items():
        source = (directory / name).read_text(encoding="utf-8")
        project.write(name, source)
        right = project.pytest(name, "--coterie-seeds", "50")
        assert right.returncode == 0, right.stdout
        assert before in source
        project.write(name, source.replace(before, after))
        result = project.pytest(name, "--coterie-shrink", "0")
        assert result.returncode == 1, result.stdout
        assert " messages were affected by a fault" in result.stdout


ONE_SHOT = read_program(__file__, "hasty_process.py")


@pytest.mark.slow
def test_a_protocol_that_is_over_at_once_meets_faults_too(project: Project) -> None:
    project.write(
        "test_hasty.py",
        ONE_SHOT
        + dedent("""
    @coterie.testing.worlds(Hasty)
    def test_all_have_the_value(world):
        world.request(1, "x")
        world.run(world.end)
        assert {process.value for process in world.nodes.values() if process} == {"x"}
"""),
    )
    done = project.pytest()
    assert done.returncode == 1, done.stdout
    assert re.search(r" 0\.000\d+ n\d (lost|crash)\b", done.stdout), "the early fault is shown"


@pytest.mark.slow
def test_a_test_whose_messages_met_no_fault_says_so(project: Project) -> None:
    project.write(
        "test_hasty.py",
        ONE_SHOT
        + dedent("""
    @coterie.testing.worlds(Hasty, seeds=5, faults=sim.Faults.swarm(early=0.0, interval=10.0))
    def test_quick(world):
        world.request(1, "x")
        world.run(0.5)

    @coterie.testing.worlds(Hasty, seeds=5, faults=[])
    def test_without_faults(world):
        world.request(1, "x")
        world.run(0.5)
"""),
    )
    for arguments in ((), ("-n", "1")):
        done = project.pytest(*arguments)
        assert done.returncode == 0, done.stdout
        assert (
            "test_hasty.py::test_quick: no fault affected any of the 10 messages in 5 simulations"
            in done.stdout
        )
        assert "test_without_faults" not in done.stdout


@pytest.mark.slow
def test_worlds_without_brackets_has_its_defaults(project: Project) -> None:
    project.write(
        "test_bare.py",
        """
        import coterie.testing

        @coterie.testing.worlds
        def test_there_is_a_leader(world):
            world.run(1)
            assert len(world.nodes) == 3
        """,
    )
    done = project.pytest("--coterie-seeds", "2")
    assert "1 passed" in done.stdout, done.stdout


FAILING = """
    import coterie.testing
    import pytest
    from coterie import sim

    @pytest.mark.slow
    @pytest.mark.parametrize("text", ["a b", "a/b", "it's", "x", 'say "ä"', "back\\\\slash", "$HOME"])
    @coterie.testing.worlds(sim.Process, members=1, seeds=1, shrink=0)
    def test_text(world, text):
        assert not text
"""


@pytest.mark.slow
def test_a_failure_is_repeated_with_the_settings_of_any_project(project: Project) -> None:
    options = "addopts = --ff -n 1 -m 'not slow' -k other"
    project.write("pytest.ini", f"[pytest]\nmarkers = slow\nfilterwarnings = error\n{options}\n")
    project.write("tests/unit/test_text.py", FAILING)
    first = project.pytest("-m", "", "-k", "")
    assert "7 failed" in first.stdout, first.stdout + first.stderr
    saved = sorted((project.directory / ".coterie").glob("*/replay.py"))
    assert len(saved) == 7, "each failure has a folder of its own"
    line = re.findall(r"coterie\.testing\.replay\(.*\)", first.stdout)[4]
    for program in ([str(saved[0])], ["-c", f"import coterie.testing; from coterie import sim\n{line}"]):
        again = project.python(*program)
        assert "AssertionError" in again.stderr, again.stderr
        assert "ConfigError" not in again.stderr, again.stderr


@pytest.mark.slow
def test_the_shell_command_of_a_failure_names_the_test_from_here(project: Project) -> None:
    project.write("pytest.ini", "[pytest]\nmarkers = slow\n")
    project.write("tests/unit/test_text.py", FAILING)
    elsewhere = Project(project.directory / "tests")
    commands = re.findall(r"without shrinking: (pytest .*)", elsewhere.pytest().stdout)
    tests = [shlex.split(command)[1:-2] for command in commands]
    assert {test.partition("::")[0] for [test] in tests} == {"unit/test_text.py"}
    assert "7 failed" in elsewhere.pytest(*(test for [test] in tests)).stdout


def test_faults_from_a_generator_are_in_every_world() -> None:
    counts = []

    @coterie.testing.worlds(seeds=3, faults=(sim.Crash(node=node, length=0.1) for node in (1, 2)))
    def test(world: sim.World) -> None:
        counts.append(len(world.faults))
        world.run(1)

    test()
    assert counts == [2, 2, 2, 2]  # the first seed runs twice
