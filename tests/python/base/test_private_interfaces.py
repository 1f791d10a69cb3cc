"""The private interfaces of the standard library that Coterie uses. A failure names what a new Python has changed.

`coterie._base.borrowed.stdlib` uses most of them. The others are attributes that Coterie's subclasses supply.
"""

from __future__ import annotations

import concurrent.futures
import inspect
import multiprocessing
import multiprocessing.pool
import operator
import re
import sys
import threading
from importlib import import_module
from pathlib import Path

import pytest

import coterie
from coterie._base.borrowed import stdlib

UNIX = pytest.mark.unix("fork")
WINDOWS = pytest.mark.skipif(sys.platform != "win32", reason="only Windows has this module")

# Each row has a module, a name in it, and the parameters that Coterie passes, if the name is a function in Python.
NAMES = [
    ("atexit", "_clear", None),
    ("atexit", "_run_exitfuncs", None),
    ("concurrent.futures.process", "_RemoteTraceback", ["tb"]),
    ("concurrent.futures.process", "_threads_wakeups.clear", None),
    ("concurrent.futures.thread", "_threads_queues.clear", None),
    ("concurrent.futures.thread", "ThreadPoolExecutor._counter", None),
    ("multiprocessing.context", "_default_context._actual_context", None),
    ("multiprocessing.context", "_default_context._default_context", None),
    ("multiprocessing.context", "SpawnProcess._Popen", ["process_obj"]),
    ("multiprocessing.context", "get_spawning_popen", []),
    ("multiprocessing.context", "set_spawning_popen", ["popen"]),
    ("multiprocessing.pool", "MaybeEncodingError", ["exc", "value"]),
    ("multiprocessing.pool", "RemoteTraceback", ["tb"]),
    ("multiprocessing.process", "_children.add", None),
    ("multiprocessing.process", "_process_counter.__next__", None),
    ("multiprocessing.process", "BaseProcess._bootstrap", ["self", "parent_sentinel"]),
    ("multiprocessing.reduction", "ForkingPickler._extra_reducers", None),
    ("multiprocessing.spawn", "get_command_line", None),
    ("multiprocessing.spawn", "get_executable", []),
    ("multiprocessing.spawn", "get_preparation_data", ["name"]),
    ("multiprocessing.spawn", "prepare", ["data"]),
    ("multiprocessing.util", "Finalize", ["obj", "callback", "args", "kwargs", "exitpriority"]),
    ("multiprocessing.util", "_args_from_interpreter_flags", []),
    ("multiprocessing.util", "_exit_function", []),
    ("multiprocessing.util", "_flush_std_streams", []),
    ("multiprocessing.util", "_run_finalizers", []),
    ("threading", "_active.pop", None),
    ("threading", "_DummyThread", None),
    ("threading", "_register_atexit", ["func"]),
    ("threading", "_threading_atexits.pop", None),
    pytest.param("multiprocessing.popen_spawn_posix", "_DupFd", ["fd"], marks=UNIX),
    pytest.param("multiprocessing.resource_tracker", "_resource_tracker._fd", None, marks=UNIX),
    pytest.param("multiprocessing.resource_tracker", "getfd", [], marks=UNIX),
    pytest.param("multiprocessing.util", "spawnv_passfds", ["path", "args", "passfds"], marks=UNIX),
    pytest.param(
        "multiprocessing.popen_spawn_win32", "Popen.duplicate_for_child", ["self", "handle"], marks=WINDOWS
    ),
    pytest.param("multiprocessing.popen_spawn_win32", "TERMINATE", None, marks=WINDOWS),
]


@pytest.mark.parametrize(("module", "name", "parameters"), NAMES)
def test_a_private_name_exists_and_takes_our_arguments(
    module: str, name: str, parameters: list[str] | None
) -> None:
    found = operator.attrgetter(name)(import_module(module))
    if parameters is not None:
        signature = inspect.signature(found)
        assert list(signature.parameters)[: len(parameters)] == parameters
        signature.bind(*parameters)


@pytest.mark.parametrize("state", ["PENDING", "CANCELLED", "FINISHED"])
def test_a_state_of_futures_has_the_value_that_we_spell_out(state: str) -> None:
    assert getattr(concurrent.futures._base, state) == getattr(stdlib, state)


def test_our_future_has_every_attribute_that_the_base_class_sets() -> None:
    assert vars(concurrent.futures.Future()).keys() - vars(coterie.Future()).keys() == set()


def test_a_process_has_the_attributes_that_we_read_and_set() -> None:
    used = {"_config", "_identity", "_parent_name", "_parent_pid", "_popen"}
    assert used - vars(multiprocessing.Process()).keys() == set()


def test_the_threads_of_an_executor_are_recognized() -> None:
    with concurrent.futures.ThreadPoolExecutor(1) as executor:
        assert stdlib.is_executor_thread(executor.submit(threading.current_thread).result())
    assert not stdlib.is_executor_thread(threading.Thread(target=print))


@UNIX
def test_a_fork_treats_the_resource_tracker_and_atexit_only_in_the_ways_that_we_repeat() -> None:
    source = inspect.getsource(import_module("multiprocessing.popen_fork"))
    assert ("resource_tracker" in source) == ("_fork_intent.preserve_fd = True" in source)
    assert ("_run_exitfuncs" in source) == stdlib.forks_run_atexit()


def test_the_script_is_named_only_by_the_keys_that_we_remove() -> None:
    keys = set(re.findall(r"init_main\w+", inspect.getsource(import_module("multiprocessing.spawn"))))
    assert keys == {"init_main_from_name", "init_main_from_path"}


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (coterie.Pool, multiprocessing.pool.Pool),
        (coterie.AsyncResult, multiprocessing.pool.AsyncResult),
        (coterie.Executor, concurrent.futures.ProcessPoolExecutor),
    ],
)
def test_a_subclass_replaces_every_public_method_of_its_base(ours: type, theirs: type) -> None:
    # An inherited method would read private attributes that the subclass lacks. `Process` reads none.
    public = {name for name, value in vars(theirs).items() if callable(value) and not name.startswith("_")}
    assert public - vars(ours).keys() - {"Process"} == set()


@pytest.mark.slow
def test_no_other_module_uses_a_private_name_of_these_modules() -> None:
    private = re.compile(
        r"\b_?(?:atexit|contexts|processes|spawn|subprocess|threading|util)\._[a-z]|init_main_"
    )
    in_pool = re.compile(r"(?:context|process)\._[a-z]")
    package = Path(coterie.__file__).parent
    users = {path.name for path in package.rglob("*.py") if private.search(path.read_text("utf-8"))}
    users |= {path.name for path in package.glob("_pool/**/*.py") if in_pool.search(path.read_text("utf-8"))}
    assert users == {"stdlib.py", "win32_spawn.py"}  # the latter replaces a module that only Windows has
