"""Finds the parts of steps: the further moments at which the user's code can be interrupted.

They lie before each statement of an interruptible function, and before each call in a statement that makes several.
Interruptible are the functions of actors, tasks and threads, those that use a client or a database or that sleep, the helpers
of all these, and the packages that the test names. Other functions are atomic for faults and for other actors, with all that
they call, so that a test's model of a service is as atomic as the service. The threads of one actor switch there, too.
Only they switch at the points of `inner_points`, so actors can keep their counts for the test in one statement.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from coterie._base.inspection.bytecode import global_names
from coterie._base.inspection.frames import callers
from coterie._base.inspection.objects import read_namespace
from coterie.testing._actors.instrumentation.effects import Effects
from coterie.testing._actors.instrumentation.inner_points import InnerPoint, instructions_of
from coterie.testing._actors.instrumentation.real_locks import RealLocks, names_held_lock
from coterie.testing._actors.simulator.events import Site, is_written_by_user
from coterie.testing._actors.simulator.objects import attribute_of, contents_of, is_a, is_users
from coterie.testing._actors.simulator.plans import Step
from coterie.testing._actors.simulator.scheduler import Process, Thread
from coterie.testing._actors.simulator.simulation import Simulation, monitor
from coterie.testing._actors.simulator.statements import Statement, statements_of

# These modules call the user's code while they hold a real lock, at which another actor would be stuck.
_LOCKING = frozenset(
    {"logging", "importlib._bootstrap", "coterie.testing._actors.replacements.databases.sqlite"}
)
# These functions run the user's code at moments that differ between runs.
_UNSWITCHABLE = ("__del__", "finalize.__call__")
# These modules call the function of a thread.
_THREADS = frozenset({"threading", "concurrent.futures.thread"})
# A function has at most this many decorators.
_WRAPPERS_MAX = 20
# Threads switch only in this many rounds of a comprehension, so that a long one costs no more runs than a short one.
_ROUNDS_MAX = 2


class Packages:
    """The packages whose code can always be interrupted."""

    def __init__(self, names: Collection[str]) -> None:
        self._prefixes = tuple(f"{name}." for name in names)

    def has(self, frame: FrameType) -> bool:
        """Return whether a frame runs code of these packages."""
        return bool(self._prefixes) and f"{frame.f_globals.get('__name__')}.".startswith(self._prefixes)

    def is_application(self, frame: FrameType) -> bool:
        """Return whether a frame runs the user's code, or that of these packages."""
        return is_written_by_user(frame) or self.has(frame)


class Tracer:
    """Follows the application's code in one run. With `effects`, it also notes what each statement uses."""

    def __init__(self, simulation: Simulation, packages: Packages, effects: Effects | None = None) -> None:
        self._simulation = simulation
        self._packages = packages
        self._effects = effects
        self._interruptible = defaultdict[Process, dict[int, CodeType]](dict)
        self._expanded: set[tuple[Process, int, type | None]] = set()
        # The statement that each frame runs, by the frame's id. A reference would delay the finalizers of its variables.
        self._statements: dict[int, Statement | None] = {}
        # The functions that are interruptible only because they use a database, by the ids of their code.
        self._database_users: set[int] = set()
        self._real_locks = RealLocks()
        # The offset of the last instruction that was reported in each frame's present statement, by the frame's id.
        self._offsets: dict[int, int] = {}
        # How often each thread has passed the inner points of a statement since it has begun that statement.
        self._rounds = defaultdict[tuple[Thread, Statement], Counter[ast.AST]](Counter)

    def add_function(self, thread: Thread, function: object) -> None:
        """Make a function interruptible in a thread's process."""
        if not is_a(function, (FunctionType, MethodType, functools.partial, type)):
            function = attribute_of(function, "__call__")
        self._add(thread, _codes_of(function))

    def _add(self, thread: Thread, codes: Iterable[CodeType]) -> None:
        self._interruptible[thread.process].update((id(code), code) for code in codes)

    def add_frame(self, thread: Thread, frame: FrameType) -> None:
        """Make a function interruptible that is running already."""
        self._statements[id(frame)] = statements_of(frame.f_code.co_filename).get(frame.f_lineno)
        self._add(thread, [frame.f_code])
        self._follow(thread, frame)

    def add_callers(self, thread: Thread, frame: FrameType | None) -> None:
        """Make the application's functions on the stack interruptible."""
        if self._simulation.models.are_running():
            return
        for caller in filter(self._packages.is_application, callers(frame)):
            if not self._is_named(thread, caller):
                self._database_users.add(id(caller.f_code))
                self.add_frame(thread, caller)

    def possible_models(self, step: Step) -> dict[str, str]:
        """Name the class or function that a fault interrupts now, with the reason, if it may be a model."""
        for frame in callers(inspect.currentframe()) if self._database_users or step.is_atomic else ():
            is_function = is_written_by_user(frame) and frame.f_code.co_name.isidentifier()
            if is_function if step.is_atomic else id(frame.f_code) in self._database_users:
                own_class = _class_of_method(frame)
                name = frame.f_code.co_name if own_class is None else own_class.__name__
                return {name: "its actor has several threads" if step.is_atomic else "it uses a database"}
        return {}

    def on_atomic_effect(self, thread: Thread, action: str) -> None:
        """Note that code which the test has named as atomic has an effect."""
        if self._effects is not None:
            self._effects.on_atomic_effect(thread, may_write=action != "sql")

    def on_start(self, thread: Thread, frame: FrameType) -> None:
        """Note that a function of the application begins."""
        self._statements[id(frame)] = None
        self._real_locks.on_start(frame)
        # A method, or a function that the test defines, may be a model.
        is_of_module = frame.f_code.co_qualname.isidentifier()
        if is_of_module and frame.f_back and frame.f_back.f_globals.get("__name__") in _THREADS:
            self._add(thread, [frame.f_code])
        if self._is_named(thread, frame):
            self._follow(thread, frame)
        else:
            _trace(frame)
        if self._effects is not None and not any(map(self._packages.is_application, callers(frame.f_back))):
            self._effects.share_arguments(frame)

    def _follow(self, thread: Thread, frame: FrameType) -> None:
        _trace(frame)
        own_class = _class_of_method(frame)
        if (key := (thread.process, id(frame.f_code), own_class)) not in self._expanded:
            self._expanded.add(key)
            self._add(thread, _helpers_of(frame, own_class))

    def _is_named(self, thread: Thread, frame: FrameType) -> bool:
        key = id(frame.f_code)
        return (
            key in self._interruptible[thread.process]
            or key in thread.statements
            or self._packages.has(frame)
        )

    def _is_atomic(self, thread: Thread, frame: FrameType) -> bool:
        # Code without a source was generated by a library, as for a decorator.
        is_written = is_written_by_user(frame) and bool(statements_of(frame.f_code.co_filename))
        return is_written and not self._is_named(thread, frame)

    def _can_interrupt(self, thread: Thread, frame: FrameType) -> bool:
        if not self._is_named(thread, frame) or self._simulation.models.are_running():
            return False
        is_always = self._packages.has(frame)
        for caller in callers(frame.f_back):
            if caller.f_globals.get("__name__") in _LOCKING:
                return False
            if not is_always and self._is_atomic(thread, caller):
                return False
        return True

    def _can_switch_threads(self, thread: Thread, frame: FrameType) -> bool:
        if not self._simulation.scheduler.has_busy_sibling(thread) or self._simulation.models.are_running():
            return False
        is_atomic = True
        for caller in callers(frame):
            module = str(caller.f_globals.get("__name__"))
            if module in _LOCKING or caller.f_code.co_qualname.endswith(_UNSWITCHABLE):
                return False
            if module.startswith("coterie."):
                # A request may be under way, as for a method of a shared object.
                if is_atomic and not module.startswith("coterie.testing."):
                    return False
            elif self._packages.is_application(caller):
                if self._real_locks.is_in_block(caller):
                    return False
            elif module not in _THREADS and names_held_lock(caller):
                return False
            is_atomic = is_atomic and not self._is_named(thread, caller)
        return not self._real_locks.has_acquired(thread)

    def _part(
        self, thread: Thread, frame: FrameType, line: int, action: str, following: Iterable[ast.AST]
    ) -> bool:
        """Pass a moment before the `following` expressions, and return whether any fault could strike there."""
        __tracebackhide__ = True
        if self._can_interrupt(thread, frame):
            self._simulation.part(thread, Site(frame.f_code.co_filename, line), action)
            return True
        if self._can_switch_threads(thread, frame):
            self._simulation.part(thread, Site(frame.f_code.co_filename, line), action, is_atomic=True)
            if self._effects is not None:
                self._effects.on_atomic_part(thread, frame, following)
        return False

    def on_line(self, thread: Thread, frame: FrameType, *, is_step: bool) -> None:
        """Note that a line begins, which may have been a step."""
        __tracebackhide__ = True
        code = frame.f_code
        statement = statements_of(code.co_filename).get(frame.f_lineno)
        if statement is None or (statement == self._statements.get(id(frame)) and not is_step):
            return
        self._statements[id(frame)] = statement
        self._offsets.pop(id(frame), None)
        # Lambdas and comprehensions have no statements.
        if is_function := code.co_name.isidentifier():
            self._rounds.pop((thread, statement), None)
        is_between_steps = not is_step and is_function and statement.is_active
        is_part = is_between_steps and self._part(
            thread, frame, statement.line, "before", statement.expressions
        )
        self._real_locks.on_statement(thread, frame, statement)
        if is_part and statement.is_step:
            self._simulation.record(thread.name, "part", Site(code.co_filename, statement.line))
        if self._effects is not None:
            self._effects.on_statement(thread, frame, statement, is_atomic=is_between_steps and not is_part)

    def on_instruction(self, thread: Thread, frame: FrameType, offset: int) -> None:
        """Note that one of the instructions that `instructions_of` lists is about to run."""
        __tracebackhide__ = True
        instructions = instructions_of(frame.f_code)
        previous = self._offsets.get(id(frame))
        self._offsets[id(frame)] = offset
        if (point := instructions.points.get(offset)) is not None and point.call_offset in (None, previous):
            self._inner_part(thread, frame, point)
        if (call := instructions.calls.get(offset)) is None:
            return
        if self._part(thread, frame, frame.f_lineno, "call", [call]) and self._effects is not None:
            self._effects.on_call(thread, frame, call)

    def _inner_part(self, thread: Thread, frame: FrameType, point: InnerPoint) -> None:
        """Pass a moment inside a line, at which only the thread's siblings can run."""
        __tracebackhide__ = True
        rounds = self._rounds[thread, point.statement]
        if rounds[point.node] >= _ROUNDS_MAX or not self._can_switch_threads(thread, frame):
            return
        owner = _frame_of_statement(frame, point.statement)
        if self._may_be_called_back(owner) or _runs_job(frame):
            return
        rounds[point.node] += 1
        site = Site(frame.f_code.co_filename, point.statement.line)
        self._simulation.part(thread, site, "inside", is_atomic=True, detail=point.description)
        if self._effects is not None:
            self._effects.on_inner_part(thread, owner, point)

    def _may_be_called_back(self, frame: FrameType) -> bool:
        """Return whether a frame is a lambda that compiled code may be calling while it holds a lock, as SQLite does."""
        caller = frame.f_back
        return (
            frame.f_code.co_name == "<lambda>"
            and caller is not None
            and self._packages.is_application(caller)
        )

    def on_lock(self, thread: Thread, frame: FrameType | None) -> None:
        """Note that a thread is about to take a lock of `threading`, which may be the second one in a ``with``."""
        __tracebackhide__ = True
        caller = next((it for it in callers(frame) if it.f_globals.get("__name__") != "threading"), None)
        if caller is None or not self._packages.is_application(caller):
            return
        statement = statements_of(caller.f_code.co_filename).get(caller.f_lineno)
        if statement is not None and len(statement.expressions) > 1:
            self._part(thread, caller, statement.line, "lock", ())

    def on_step(self, thread: Thread, step: Step) -> None:
        """Note a step, or a part of one."""
        if self._effects is not None:
            self._effects.on_step(thread, step)


def _trace(frame: FrameType) -> None:
    monitor.trace(frame, instructions_of(frame.f_code).offsets)


def _runs_job(frame: FrameType) -> bool:
    """Return whether a frame's thread stands for a process of a worker, which shares no data with the others."""
    return any(
        caller.f_globals.get("__name__") == "coterie.tasks._testing.simulated" for caller in callers(frame)
    )


def _frame_of_statement(frame: FrameType, statement: Statement) -> FrameType:
    """Return the frame that has the variables of a whole statement. That of a comprehension has only some."""
    while frame.f_code.co_name.endswith(("comp>", "<genexpr>")) and (caller := frame.f_back) is not None:
        file = caller.f_code.co_filename
        if file != frame.f_code.co_filename or statements_of(file).get(caller.f_lineno) is not statement:
            break
        frame = caller
    return frame


def _class_of_method(frame: FrameType) -> type | None:
    """Return the class of the object whose method a frame runs."""
    code = frame.f_code
    if not code.co_argcount or code.co_varnames[0] not in ("self", "cls"):
        return None
    owner: Any = frame.f_locals.get(code.co_varnames[0])
    return owner if is_a(owner, type) else type(owner)


def _helpers_of(frame: FrameType, own_class: type | None) -> Iterator[CodeType]:
    """Yield the functions that a function defines, and those of modules and classes that it names.

    Of another class than its own, only static and class methods count, and only if it has no variables: with them,
    the class itself is another object.
    """
    code = frame.f_code
    yield from (
        it for it in code.co_consts if isinstance(it, CodeType) and it.co_flags & inspect.CO_NEWLOCALS
    )
    used = set(global_names(code))
    own_classes = [own_class, frame.f_globals.get(code.co_qualname.partition(".")[0])]
    for name, value in _named_globals(frame.f_globals, used):
        if is_a(value, type):
            members = [] if _has_variables(value) else _members_of(value, used)
            unbound = [member for _, member in members if is_a(member, (staticmethod, classmethod))]
            yield from (helper for member in unbound for helper in _codes_of(member))
        elif not is_a(value, MethodType):
            yield from _codes_of(value, name)
    for each in own_classes:
        if is_a(each, type):
            yield from (
                helper for name, member in _members_of(each, used) for helper in _codes_of(member, name)
            )


def _named_globals(names: dict[str, Any], used: set[str]) -> Iterator[tuple[str, Any]]:
    """Yield the values of the used names in a module, and in the modules that it names or that a function imports."""
    imported = [sys.modules.get(it) for name in used for it in (name, f"{names.get('__package__')}.{name}")]
    spaces = [names, *(read_namespace(module) for module in imported if is_users(module))]
    seen = set(map(id, spaces))
    for space in spaces:
        for name in used & space.keys():
            value = space[name]
            if not is_a(value, ModuleType):
                yield name, value
            elif id(read_namespace(value)) not in seen and is_users(value):
                spaces.append(read_namespace(value))
                seen.add(id(spaces[-1]))


def _has_variables(kind: Any) -> bool:
    members = (pair for base in kind.__mro__ if is_users(base) for pair in vars(base).items())
    # Methods, properties and slots have `__get__`.
    values = {name: value for name, value in members if not hasattr(type(value), "__get__")}
    return any(not (name.isupper() or name.startswith(("__", "_abc_"))) for name in values)


def _members_of(kind: Any, used: set[str]) -> Iterator[tuple[str, Any]]:
    for base in kind.__mro__:
        yield from ((name, vars(base)[name]) for name in used & vars(base).keys())


def _codes_of(value: Any, name: str = "") -> Iterator[CodeType]:
    """Yield the code of a function or a method, and of the functions that it decorates."""
    pending = [value]
    for _ in range(_WRAPPERS_MAX):
        if not pending:
            return
        value = pending.pop()
        if is_a(value, (staticmethod, classmethod, MethodType)):
            pending.append(value.__func__)
        elif is_a(value, property):
            pending += [value.fget, value.fset]
        elif is_a(value, functools.partial):
            pending.append(value.func)
        elif "__wrapped__" in read_namespace(value):
            pending.append(read_namespace(value)["__wrapped__"])
        if is_a(value, FunctionType):
            yield value.__code__
            # A decorator without `functools.wraps` holds the function in a variable.
            held = (each for _, _, each in contents_of(value) if is_a(each, FunctionType))
            pending += [each for each in held if each.__name__ == name != value.__name__]
