"""Finds the code that runs once, behind a flag. A worker that got only the flag would skip that code."""

from __future__ import annotations

import ast
import functools
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Set as AbstractSet
from typing import NamedTuple

from coterie._base.inspection.sources import list_nodes, read_source, syntax_tree
from coterie._serialization.script import is_guard
from coterie._serialization.settings.automatic.assignments import (
    FUNCTIONS,
    GUARD,
    Assignments,
    Dotted,
    find_bindings,
    read_assignments,
    split_module,
)
from coterie._serialization.settings.descriptions import read_parts

_ADDING = frozenset({"add", "append", "extend", "insert", "setdefault", "update"})
# The calls that set nothing up.
_HARMLESS = frozenset(
    {"print", "debug", "info", "warn", "warning", "error"}
    | {"bool", "dict", "float", "int", "len", "list", "Path", "__new__", "super", "str", "tuple"}
)


class Setup(NamedTuple):
    """Code behind a flag. ``("", name)`` stands for an attribute of any object, or for a variable of a closure."""

    flags: set[Dotted]
    #: All that it changes, including the flags.
    writes: set[Dotted]
    #: Whether it does more than change the variables of one module.
    has_effects: bool
    #: What other code changes too, or reads although a worker may not set it up in the same way.
    shared: set[Dotted]
    #: What the running functions assign.
    chosen: set[Dotted]


def overlaps(name: Dotted, others: Iterable[Dotted]) -> bool:
    """Return whether a variable is one of the others, holds one, or is part of one."""
    return any(name[: len(other)] == other[: len(name)] for other in others)


class _Code:
    """What some nodes of a function read, assign and call."""

    def __init__(self, function: _Function, nodes: Iterable[ast.AST]) -> None:
        self.reads: set[Dotted] = set()
        self.writes: set[Dotted] = set()
        #: The writes that do not just reset a variable.
        self.choices: set[Dotted] = set()
        self.constants: set[Dotted] = set()
        self.calls: set[Dotted] = set()
        #: The calls whose results are not used, and their objects.
        self.commands: set[tuple[Dotted, Dotted]] = set()
        self.has_parameters = False
        self._parameters = function.parameters
        self._resolve = function.resolve
        owners: set[ast.AST] = set()
        for node in (each for root in nodes for each in list_nodes(root)):
            if isinstance(node, (ast.Attribute, ast.Subscript)):
                owners.add(node.value)
            elif isinstance(node, ast.Name) and node.id in self._parameters:
                self.has_parameters = True
            if node not in owners:
                self._record(node)
                self._record_bindings(node)
        for names in (self.reads, self.writes, self.choices):
            names.discard(())

    def _record(self, node: ast.AST) -> None:
        match node:
            case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load()) | ast.Subscript(ctx=ast.Load()):
                self.reads.add(self._resolve(node))
            case ast.Call(ast.Attribute(owner, method)) if method in _ADDING:
                self.writes.add(self._resolve(owner))
                self.choices.add(self._resolve(owner))
                if not _is_container(self._resolve(owner)):
                    self.calls.add(self._resolve(node.func))
            case (
                ast.Call(ast.Attribute(owner, "get"), [key, *_])
                | ast.Call(ast.Name("getattr" | "hasattr"), [owner, key, *_])
                | ast.Compare(key, [ast.In() | ast.NotIn()], [owner])
            ):
                self.reads.add(self._resolve(ast.Subscript(owner, key)))
            case ast.Call(ast.Attribute(ast.Name("self" | "cls"), method)):
                self.calls.add(("self", method))
            case ast.Call(callee):
                self.calls.add(self._resolve(callee))
            case ast.Expr(ast.Call(ast.Attribute(ast.Name("self" | "cls"), method))):
                self.commands.add((("self", method), ()))
            case ast.Expr(ast.Call(callee) | ast.Await(ast.Call(callee))):
                receiver = self._resolve(callee.value) if isinstance(callee, ast.Attribute) else ()
                self.commands.add((self._resolve(callee), receiver))
            case _:
                pass

    def _record_bindings(self, node: ast.AST) -> None:
        for target, value in find_bindings(node):
            name = self._resolve(target)
            self.writes.add(name)
            if isinstance(value, ast.Constant):
                self.constants.add(name)
            if not isinstance(value, ast.Constant) or value.value:
                self.choices.add(name)


class _Function:
    """A function of the program, or the top-level code of its script."""

    def __init__(self, source: Assignments, name: str, body: list[ast.stmt], parameters: set[str]) -> None:
        self.module = source.module
        self.name = name
        self.parameters = parameters - {"self", "cls"}
        self._source = source
        nodes = [each for statement in body for each in list_nodes(statement)]
        self._statements = [each for each in nodes if isinstance(each, ast.stmt)]
        self._nonlocals = {name for each in nodes if isinstance(each, ast.Nonlocal) for name in each.names}
        declared = {name for each in nodes if isinstance(each, ast.Global) for name in each.names}
        bindings = (each for statement in self._statements for each in find_bindings(statement))
        self._bindings = [
            (target.id, value)
            for target, value in bindings
            if isinstance(target, ast.Name) and target.id not in declared and name != GUARD
        ]
        self._locals = parameters.union(name for name, _ in self._bindings)
        self.code = _Code(self, body)
        self.returned = _Code(self, [each for each in nodes if isinstance(each, ast.Return)]).reads

    def resolve(self, node: ast.AST) -> Dotted:
        """Return the dotted name of an expression. A local variable has none."""
        match node:
            case ast.Name(name) if name in self._nonlocals:
                return "", name
            case ast.Name(name) if name not in self._locals:
                return self._source.resolve(node)
            case ast.Attribute(owner, name) | ast.Subscript(owner, ast.Constant(str(name))):
                dotted = self.resolve(owner)
                return (*dotted, name) if dotted and dotted[0] else ("", name)
            case ast.Subscript(owner):
                return self.resolve(owner)
            case _:
                return ()

    @functools.cached_property
    def branches(self) -> list[tuple[_Code, _Code]]:
        """Each condition, with the code that depends on it."""
        return list(self._find_branches())

    def find_fallbacks(self) -> Iterator[tuple[_Code, _Code]]:
        """Yield the `branches`, and the same for ``value = value or create()`` and for the handlers of errors."""
        yield from self.branches
        for node in self._statements:
            if isinstance(node, ast.Assign) and isinstance(node.value, (ast.BoolOp, ast.IfExp)):
                yield _Code(self, [node.value]), _Code(self, [node])
            elif isinstance(node, ast.Try):
                yield _Code(self, node.body), _Code(self, node.handlers)

    def _find_branches(self) -> Iterator[tuple[_Code, _Code]]:
        for node in self._statements:
            if isinstance(node, ast.If):
                names = {each.id for each in list_nodes(node.test) if isinstance(each, ast.Name)}
                inputs = [
                    value
                    for name, value in self._bindings
                    if name in names and getattr(value, "lineno", 0) < node.lineno
                ]
                guarded = node.body + node.orelse
                if isinstance(node.body[-1], (ast.Return, ast.Raise, ast.Continue)):
                    guarded = [each for each in self._statements if each.lineno > node.lineno]
                yield _Code(self, [node.test, *inputs]), _Code(self, guarded)


class Program:
    """The functions of the program's modules. Each module is read once."""

    def __init__(self) -> None:
        #: The methods that the program calls only for their effect.
        self.commands: frozenset[str] = frozenset()
        #: What any module assigns, or may assign by name.
        self.exposed: frozenset[Dotted] = frozenset()
        #: The variables that a function creates at their first use, and whether only that function uses them.
        self.lazy: dict[Dotted, bool] = {}
        self._modules: set[str] = set()
        self._functions: list[_Function] = []
        self._named: defaultdict[Dotted, list[_Function]] = defaultdict(list)
        self._written: set[Dotted] = set()
        self._readers: defaultdict[Dotted, set[_Function]] = defaultdict(set)
        self._choosers: defaultdict[Dotted, set[_Function]] = defaultdict(set)
        self._users: defaultdict[Dotted, set[_Function]] = defaultdict(set)
        self._setups: dict[frozenset[tuple[str, str]], list[Setup]] = {}

    def add_modules(self, modules: AbstractSet[str]) -> None:
        """Read those modules that are new."""
        if modules <= self._modules:
            return
        commands: set[str] = set()
        exposed: set[Dotted] = set()
        for module in modules - self._modules:
            text = read_source(module)
            source = read_assignments(module)
            exposed |= source.assigned | source.exposed
            callees = (each for names in source.callees.values() for each in names)
            commands.update(each[-1] for each in callees if each and ".".join(each[:-1]) not in sys.modules)
            for function in _list_functions(module, text):
                self._add_function(function)
        self._modules |= modules
        self._setups.clear()
        self.commands |= commands
        self.exposed |= exposed
        self.lazy = dict(each for function in self._functions for each in self._find_lazy(function))

    def _add_function(self, function: _Function) -> None:
        code = function.code
        self._functions.append(function)
        self._named[*function.module.split("."), function.name].append(function)
        self._written |= code.writes
        for name in code.reads:
            self._readers[name].add(function)
        for name in code.choices if function.name != "__init__" else ():
            self._choosers[name].add(function)
        for name in code.reads | code.writes if function.name != "__init__" else ():
            self._users[name].add(function)
            if ".".join(name[:-1]) not in sys.modules:  # an attribute, which any object may have
                self._users["", name[-1]].add(function)

    def _find_lazy(self, function: _Function) -> Iterator[tuple[Dotted, bool]]:
        """Yield the entries of `lazy`. What needs neither a call nor a library is the same in each process."""
        for test, guarded in (
            function.find_fallbacks() if function.code.writes and function.name != GUARD else ()
        ):
            if test.has_parameters or guarded.has_parameters or test.reads.isdisjoint(guarded.writes):
                continue
            blocks = self._follow_calls(function, guarded)
            writes, has_effects = self._find_effects(
                function, blocks, set().union(*(each.writes for each in blocks.values()))
            )
            is_external = any(
                each[0] and split_module(each)[0] not in self._modules for each in guarded.reads
            )
            has_calls = any(_HARMLESS.isdisjoint(each[-1:]) for each in guarded.calls)
            # Code that does more is a `Setup`.
            for name in writes - guarded.constants if len(writes) == 1 and not has_effects else ():
                owners = [name[:length] for length in range(2, len(name) + 1)]
                if is_external or has_calls:
                    yield name, all(self._users.get(each, set()) <= {function} for each in owners)

    def find_setups(self, running: frozenset[tuple[str, str]]) -> list[Setup]:
        """Return the set-ups. What the `running` functions, given by module and name, assign is a setting."""
        if running not in self._setups:
            callers = {each for each in self._functions if (each.module, each.name) in running}
            others = [each for each in self._functions if each not in callers]
            chosen = {name for each in callers for name in each.code.choices}
            used = {name[-1] for each in others for name in each.code.reads}
            self._setups[running] = [
                setup
                for each in others
                for setup in self._find_in(
                    each, chosen, is_repeated=each.name in used and not each.parameters
                )
            ]
        return self._setups[running]

    def _find_in(self, function: _Function, chosen: set[Dotted], *, is_repeated: bool) -> Iterator[Setup]:
        for test, guarded in function.branches:
            tested = test.reads.union(*(each.code.reads for each in self._find_callees(function, test)))
            if tested.isdisjoint(self._written):
                continue
            blocks = self._follow_calls(function, guarded)
            writes = {name for code in blocks.values() for name in code.writes}
            if flags := (tested & (writes | function.code.writes)) - chosen:
                writes, has_effects = self._find_effects(function, blocks, writes | flags)
                shared = self._find_shared(self._choosers, writes, blocks)
                # Through a local variable, other code may assign to any object.
                shared |= {
                    name for name, each in self._choosers.items() if not name[0] and not each <= blocks.keys()
                }
                if not is_repeated:
                    shared |= function.returned | self._find_shared(self._readers, writes, blocks)
                yield Setup(flags, writes, has_effects, shared, chosen)

    @staticmethod
    def _find_shared(
        users: dict[Dotted, set[_Function]], names: set[Dotted], blocks: dict[_Function, _Code]
    ) -> set[Dotted]:
        """Return the variables that overlap with `names`, and have a user outside of `blocks`."""
        heads = {name[:2] for name in names}
        related = (name for name in users if name[:2] in heads and overlaps(name, names))
        return {name for name in related if not users[name] <= blocks.keys()}

    def _follow_calls(self, function: _Function, guarded: _Code) -> dict[_Function, _Code]:
        blocks = {function: guarded}
        pending = self._find_callees(function, guarded)
        while pending:
            if (callee := pending.pop()) not in blocks:
                blocks[callee] = callee.code
                pending += self._find_callees(callee, callee.code)
        return blocks

    def _find_effects(
        self, function: _Function, blocks: dict[_Function, _Code], writes: set[Dotted]
    ) -> tuple[set[Dotted], bool]:
        """Return `Setup.writes` and `Setup.has_effects`."""
        calls = {
            name
            for caller, code in blocks.items()
            for name in code.calls
            if not self._look_up(caller, name) and _HARMLESS.isdisjoint(name[-1:])
        }
        owners = {owner for code in blocks.values() for name, owner in code.commands if name in calls}
        if owners:
            return writes | {each for each in owners if each and ".".join(each) not in self._modules}, True
        if len(writes) > 1:
            own_scopes = [("",), tuple(function.module.split("."))]
            return writes, bool(calls) or not all(overlaps(name, own_scopes) for name in writes)
        # A value that is its own flag and is used, as in a cache, holds the results of its calls.
        (flag,) = writes
        is_used = overlaps(flag, function.returned) or self._find_shared(self._readers, writes, blocks)
        is_cache = is_used and not any(flag in code.constants for code in blocks.values())
        return writes, bool(calls) and not is_cache

    def _find_callees(self, function: _Function, code: _Code) -> list[_Function]:
        return [each for name in code.calls for each in self._look_up(function, name)]

    def _look_up(self, caller: _Function, name: Dotted) -> list[_Function]:
        """Return the functions that a name may stand for. A method is looked for in the caller's module."""
        return self._named.get((*caller.module.split("."), name[1]) if name[:1] == ("self",) else name, [])


def _is_container(dotted: Dotted) -> bool:
    """Return whether a name is a local variable, or is known to hold a built-in container."""
    module, names = split_module(dotted)
    value: object = sys.modules.get(module)
    for name in names:
        value = read_parts(value).get(name)
    return not dotted or type(value) in (dict, list, set)


@functools.lru_cache(4096)
def _list_functions(module: str, text: str) -> list[_Function]:
    """Return a module's functions. All pools and workers of a program share them."""
    return list(_read_functions(module, text))


def _read_functions(module: str, text: str) -> Iterator[_Function]:
    source = read_assignments(module)
    tree = syntax_tree(text)
    if module == "__main__":
        yield _Function(source, GUARD, [each for each in tree.body if is_guard(each)], set())
    for node in list_nodes(tree):
        if isinstance(node, FUNCTIONS):
            parameters = {each.arg for each in list_nodes(node.args) if isinstance(each, ast.arg)}
            yield _Function(source, node.name, node.body, parameters)
