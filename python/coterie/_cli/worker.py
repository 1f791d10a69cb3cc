"""`coterie worker` runs the tasks of a module."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from coterie._base.system import signals
from coterie._cli._shared import (
    DEFAULT_URL,
    TRUST_OPTIONS,
    Parser,
    log_to_stderr,
    positive,
    require_store,
    whole_number,
)
from coterie._cli.keys import client_options
from coterie._cluster.client.connections import connection_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.connect.directories import LocalDirectory
from coterie._cluster.connect.environment import variable
from coterie._cluster.connect.following import connect_following, shared_client
from coterie.exceptions import ConfigError
from coterie.tasks import _logs, _modules, _worker
from coterie.tasks._plans import plan_for
from coterie.tasks._store import DEFAULT_RESULT_TTL, JobStore, worker_client
from coterie.tasks._worker import Options

_HELP = """
Runs the jobs of a coterie.tasks.Tasks object, or of a backend of django.tasks, in worker processes.

After SIGTERM or Ctrl-C, the worker takes no more jobs, and exits with status 0 when the running ones have
ended. A second signal kills them, and returns them to the queue without using up a try, but jobs with
only one try fail. The same signal within a second counts only once.
"""
# The options that `add_client` adds.
_CLIENT_OPTIONS = "url", "cluster", "timeout", *TRUST_OPTIONS

_Loaders = dict[JobStore, Callable[[], JobStore]]


def declare_worker(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_HELP)
    add_module(command, is_required=True)
    command.add_argument("--concurrency", type=whole_number, help="jobs at a time (default: one per CPU)")
    command.add_argument(
        "--processes",
        type=whole_number,
        help="share this many processes among the jobs (default: one for each job)",
    )
    command.add_argument("--time-limit", type=positive, help="seconds for a job whose task sets no limit")
    command.add_argument("--max-jobs", type=whole_number, help="replace a process after this many jobs")
    command.add_argument("--burst", action="store_true", help="exit as soon as no job is due")
    command.add_argument(
        "--fork", action="store_true", help="fork processes instead of importing MODULE in each"
    )
    command.add_argument(
        "--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus, /health, /livez and /readyz"
    )
    command.add_client(has_json=False)


def run_worker(args: argparse.Namespace) -> None:
    """Run jobs until a signal arrives."""
    with open_stores(args, runs_jobs=True) as stores:
        _logs.set_up(log_to_stderr)  # after the import, so that the module's own configuration wins
        for store in stores:
            _worker.log_store(store)
        if any(context_of(store.client).capabilities.is_in_memory for store in stores):
            logging.getLogger("coterie.tasks").warning(
                "no other process can enqueue jobs in a memory: store; give both the same address, such as local:DIRECTORY"
            )
        plans = {store: plan_for(store, loader, fork=args.fork) for store, loader in stores.items()}
        options = Options(
            args.concurrency, args.time_limit, args.max_jobs, args.burst, args.processes, args.metrics
        )
        with signals.stopped_by_signals():
            _worker.run_worker(plans, options)


def add_module(command: Parser, *, is_required: bool = False) -> None:
    """Add the arguments that choose the queues."""
    command.add_argument(
        "module",
        metavar="MODULE",
        nargs=None if is_required else "?",
        help="the module with the Tasks object, or Django's settings module, in this directory or on Python's path; "
        "MODULE:NAME chooses an object, or an alias in TASKS",
    )
    command.add_argument(
        "--queue",
        action="append",
        default=[],
        metavar="NAME",
        help="with Django's settings, a queue of the backend; may be repeated (default: all of its QUEUES)"
        + ("" if is_required else ". Without MODULE, the name of any queue"),
    )


@contextlib.contextmanager
def open_stores(args: argparse.Namespace, *, runs_jobs: bool = False) -> Iterator[_Loaders]:
    """Provide the stores that a command names, each with a function that imports it."""
    if args.module is None and not args.queue:
        args.commands[args.command].error("give MODULE, or the name of a queue with --queue")
    # The module may have an address of its own. Then nothing must dial the default one.
    is_lazy = args.url == DEFAULT_URL
    # A worker's caches connect first, so that a new store gets their bound on its history.
    is_deferred = runs_jobs and LocalDirectory.of(args.url) is not None
    client = connect_following(args.url, is_lazy=is_lazy or is_deferred, **client_options(args))
    with contextlib.ExitStack() as stack:
        if not (is_lazy or is_deferred):
            stack.enter_context(client)
        worker_client[:] = [client]  # set before the import, because the module may use the client
        try:
            stores = _load(args.module, args.queue)
        except SystemExit as error:
            raise ConfigError(
                f"the import of {args.module!r} has called sys.exit({error.code!r}): "
                'put the code of a script under `if __name__ == "__main__":`'
            ) from error
        if runs_jobs:
            _host_local_caches()
        if is_deferred:
            connection_of(client).opened()
            stack.enter_context(client)
        default = args.commands[args.command].get_default
        for store in stores:
            if not runs_jobs:
                require_store(getattr(store, "url", None) or "")  # Django's settings may have an address
            if store.client is client:
                stack.callback(client.close)
            elif any(getattr(args, name) != default(name) for name in _CLIENT_OPTIONS):
                raise ConfigError(
                    f"{store!r} has its own client: remove it there, or give no options for one here"
                )
        yield stores


def _host_local_caches() -> None:
    """Connect to the ``local:`` directories of Django's caches, because a job's process cannot run their members."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is not None and settings.configured:
        for cache in settings.CACHES.values():
            default = variable("URL") if cache.get("BACKEND") == "coterie.django.Cache" else None
            if LocalDirectory.of(location := cache.get("LOCATION") or default or ""):
                from coterie.django._cache import history_bytes_for

                shared_client(location, history_bytes=history_bytes_for(cache))


def _without_tasks(queue: str) -> tuple[JobStore, Callable[[], JobStore]]:
    store = JobStore(queue, None, DEFAULT_RESULT_TTL, {})
    return store, lambda: store


def _load(target: str | None, queues: list[str]) -> _Loaders:
    if target is None:
        return dict(map(_without_tasks, queues))
    path, _, name = target.partition(":")
    if Path(target).is_absolute():
        path = target  # the colon may be that of a drive
    if not all(part.isidentifier() for part in path.split(".")) or path.endswith(".py"):
        raise ConfigError(f"{path!r} is not the name of a module: write it as after import, like shop.jobs")
    sys.path.insert(0, str(Path.cwd()))
    try:
        module = _modules.imported(path)
    except ModuleNotFoundError as error:
        if not f"{path}.".startswith(f"{error.name}."):
            raise  # an import inside the module failed, and the user needs that traceback
        raise ConfigError(f"there is no module {path!r}: start in its directory, or set PYTHONPATH") from None
    candidates = {store: key for key, store in _modules.stores_in(module).items() if name in ("", key)}
    if not candidates and (hasattr(module, "TASKS") or path == os.environ.get("DJANGO_SETTINGS_MODULE")):
        from coterie.tasks._django import loaders_for

        return loaders_for(path, name or "default", queues)
    if queues:
        raise ConfigError("--queue is for Django's settings; a Tasks object has only one queue")
    if not candidates:
        raise ConfigError(
            f"{target!r} has no coterie.tasks.Tasks object: name the module that creates it, or Django's settings with TASKS"
        )
    if len(candidates) > 1:
        choices = " or ".join(f"{path}:{key}" for key in candidates.values())
        raise ConfigError(f"{path!r} has several Tasks objects: choose {choices}")
    return {store: _modules.TasksLocation(path, key) for store, key in candidates.items()}
