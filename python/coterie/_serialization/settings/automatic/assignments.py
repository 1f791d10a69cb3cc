"""What a module's source says about its variables, where a comparison of their values cannot tell."""

from __future__ import annotations

import ast
import functools
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from importlib.util import resolve_name
from types import ModuleType

from coterie._base.inspection.origins import is_user_code
from coterie._base.inspection.sources import list_nodes, read_source, syntax_tree
from coterie._serialization.script import is_guard

#: The parts of a dotted name, such as ``config.options``.
Dotted = tuple[str, ...]
#: The top-level code of a module outside its guard, and under it.
IMPORT = "<import>"
GUARD = "<module>"
#: Stands for the result of a call in a dotted name.
CALL = "()"

# The modules and the functions whose results differ from one process to the next.
_VARYING_MODULES = frozenset({"random", "secrets", "socket", "tempfile", "time", "uuid"})
_VARYING_CALLS = frozenset(
    {"connect", "current_process", "fileno", "get_ident", "get_native_id", "getpid", "getppid", "id"}
    | {"now", "pipe", "today", "urandom", "utcnow"}
)
_CONSTRUCTING = (IMPORT, "__init__", "__post_init__")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Assignments:
    """The assignments in one module. Dotted names begin with the full name of the module that they belong to."""

    def __init__(self, module: str, source: str) -> None:
        self.module = module
        tree = syntax_tree(source)
        #: The full name of each imported name.
        self.imports = dict(self._find_imports(tree))
        #: What the module assigns in other modules, in functions, and under its guard.
        self.assigned: set[Dotted] = set()
        #: What each function assigns, and what it calls for an effect. `IMPORT` and `GUARD` count as functions.
        self.targets: defaultdict[str, set[Dotted]] = defaultdict(set)
        self.callees: defaultdict[str, set[Dotted]] = defaultdict(set)
        #: What it calls with arguments and only for the effect, such as ``options.update``.
        self.called: set[Dotted] = set()
        #: What it hands to code that may assign by name, as in ``setattr(config, name, value)``.
        self.exposed: set[Dotted] = set()
        #: The names that a function tests and then assigns, as it does to open a connection at its first use.
        self.on_demand: set[str] = set()
        # The code from which the import computes each variable, attribute or key.
        self._origins: defaultdict[str, list[ast.AST]] = defaultdict(list)
        commands = [each.value for each in tree.body if isinstance(each, ast.Expr)]
        self._top_level_calls = {
            getattr(each.func, "id", "") for each in commands if isinstance(each, ast.Call)
        }
        for statement in tree.body:
            if not is_guard(statement):
                self._visit(statement, IMPORT)
            elif module == "__main__":
                self._visit(statement, GUARD)

    def has_origin(self, name: str) -> bool:
        """Return whether the import computes a variable, an attribute or a key of this name."""
        return name in self._origins

    def trace_origin(self, name: str, seen: set[Dotted]) -> Iterator[Dotted]:
        """Yield the dotted names from which the import computes a name, through all modules of the program.

        Each text constant is yielded as ``("", text)``.
        """
        if (self.module, name) in seen:
            return
        seen.add((self.module, name))
        origins = [ast.Name(name)] if name in self.imports else self._origins.get(name, [])
        for node in (each for origin in origins for each in list_nodes(origin)):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield "", node.value
            elif isinstance(node, (ast.Set, ast.SetComp)):
                yield self.module, "set"
            elif dotted := self.resolve(node):
                yield (*dotted, CALL) if isinstance(node, ast.Call) else dotted
                module, names = split_module(dotted)
                for each in names if names and is_user_code(sys.modules[module]) else ():
                    yield from read_assignments(module).trace_origin(each, seen)

    def is_varying(self, name: str) -> bool:
        """Return whether the import computes a name from the process, a connection, the clock or random numbers."""
        return any(
            dotted[0] in _VARYING_MODULES
            or dotted[:2] in (("numpy", "random"), ("os", "open"))
            or (dotted[0] and dotted[-1] == CALL and dotted[-2] in _VARYING_CALLS)
            for dotted in self.trace_origin(name, set())
        )

    def _visit(self, statement: ast.AST, scope: str) -> None:
        """Record a statement. This does not recurse, because a long formula is a deep tree."""
        # Inside a function, `shared` has the names that it declares global. `tests` has the conditions around a node.
        pending: list[tuple[ast.AST, str, set[str] | None, list[ast.AST]]] = [(statement, scope, None, [])]
        while pending:
            node, scope, shared, tests = pending.pop()
            if isinstance(node, FUNCTIONS):
                self._origins[node.name].append(node)
                self.on_demand |= self._find_on_demand(node)
                scope = node.name
                shared = set()
            elif isinstance(node, ast.ClassDef):
                self._origins[node.name] += node.bases
            elif isinstance(node, ast.If):
                tests = [*tests, node.test]
            elif isinstance(node, ast.Global) and shared is not None:
                shared.update(node.names)
            elif isinstance(node, ast.Expr) and isinstance(call := node.value, ast.Call):
                self._record_call(call, scope)
            self._record_exposed(node)
            for target, value in find_bindings(node):
                if not isinstance(target, ast.Name) or shared is None or target.id in shared:
                    self._record(target, [value, *tests], scope)
            for key, value in _find_keys(node) if scope in _CONSTRUCTING else ():
                self._origins[key].append(value)
            pending += [(child, scope, shared, tests) for child in reversed([*ast.iter_child_nodes(node)])]

    def _record_call(self, call: ast.Call, scope: str) -> None:
        callee = self.resolve(call.func)
        self.callees[scope].add(callee)
        if call.args or call.keywords:
            self.called.add(callee)
        if scope == IMPORT and callee[:-2] == tuple(self.module.split(".")):  # as in `OPTIONS.update(…)`
            self._origins[callee[-2]].append(call)

    def _record_exposed(self, call: ast.AST) -> None:
        if not (isinstance(call, ast.Call) and call.args):
            return
        first = call.args[0]
        dotted = self.resolve(first)
        if isinstance(first, ast.Constant) and isinstance(first.value, str) and "." in first.value:
            self.exposed.add(tuple(first.value.split(".")))  # as for `mock.patch`
        elif self.resolve(call.func)[-1:] == ("setattr",) or ".".join(dotted) in sys.modules:
            self.exposed.add(dotted)

    def _record(self, target: ast.AST, origins: list[ast.AST], scope: str) -> None:
        own = tuple(self.module.split("."))
        dotted = (*own, target.id) if isinstance(target, ast.Name) else self.resolve(target)
        is_constructed = scope in _CONSTRUCTING and dotted[: len(own)] == own
        if is_constructed or (isinstance(target, ast.Name) and scope in self._top_level_calls):
            self._origins[dotted[-1]] += origins
        if dotted and not is_constructed:
            self.assigned.add(dotted)
            self.targets[scope].add(dotted)

    def _find_on_demand(self, function: ast.AST) -> set[str]:
        tested: set[Dotted] = set()
        for node in list_nodes(function):
            if isinstance(node, (ast.If, ast.IfExp, ast.BoolOp)):
                test = node.values[0] if isinstance(node, ast.BoolOp) else node.test
                tested.update(map(self.resolve, list_nodes(test)))
        targets = {self.resolve(target) for node in list_nodes(function) for target, _ in find_bindings(node)}
        return {dotted[-1] for dotted in tested & targets if dotted}

    def resolve(self, node: ast.AST) -> Dotted:
        """Return the dotted name of an expression, or nothing. A constant key counts as an attribute."""
        match node:
            case ast.Name(name):
                return tuple(self.imports.get(name, f"{self.module}.{name}").split("."))
            case ast.Attribute(owner, name) | ast.Subscript(owner, ast.Constant(str(name))):
                return (*self.resolve(owner), name)
            case ast.Subscript(owner) | ast.Call(owner):
                return self.resolve(owner)
            case _:
                return ()

    def _find_imports(self, tree: ast.AST) -> Iterator[tuple[str, str]]:
        package = getattr(sys.modules.get(self.module), "__package__", None) or ""
        for node in list_nodes(tree):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    root = alias.name.partition(".")[0]
                    yield (alias.asname, alias.name) if alias.asname else (root, root)
            elif isinstance(node, ast.ImportFrom) and node.level <= package.count(".") + bool(package):
                from_module = resolve_name("." * node.level + (node.module or ""), package)
                yield from (
                    (alias.asname or alias.name, f"{from_module}.{alias.name}") for alias in node.names
                )


def read_assignments(module: str) -> Assignments:
    """Return the assignments of an imported module."""
    return _analyze_source(module, read_source(module))


_analyze_source = functools.lru_cache(4096)(Assignments)


def follow_calls(
    functions: list[tuple[str, str]], is_followed: Callable[[str], bool]
) -> Iterator[tuple[Assignments, str]]:
    """Yield functions, given by module and name, and those that they call for an effect, each with its source."""
    for module, function in functions:
        if is_followed(module):
            source = read_assignments(module)
            yield source, function
            callees = map(split_module, source.callees.get(function, ()))
            functions += {(owner, names[0]) for owner, names in callees if len(names) == 1} - set(functions)


def split_module(dotted: Dotted) -> tuple[str, Dotted]:
    """Split a dotted name into the innermost imported module and the rest. Both are empty if there is no module."""
    for length in range(len(dotted), 0, -1):
        if type(sys.modules.get(module := ".".join(dotted[:length]))) is ModuleType:
            return module, dotted[length:]
    return "", ()


def find_bindings(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    """Yield each target that a statement assigns, with the expression that it gets."""
    match node:
        case ast.Assign(targets, value):
            for target in targets:
                yield from _unpack_target(target, value)
        case (
            ast.AnnAssign(target, _, ast.expr() as value)
            | ast.AugAssign(target, _, value)
            | ast.For(target, value)
            | ast.withitem(value, ast.expr() as target)
        ):
            yield from _unpack_target(target, value)
        case _:
            pass


def _unpack_target(target: ast.AST, value: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    if not isinstance(target, (ast.Tuple, ast.List)):
        yield target, value
        return
    values = value.elts if isinstance(value, ast.Tuple) else []
    for index, part in enumerate(target.elts):
        yield from _unpack_target(part, values[index] if len(values) == len(target.elts) else value)


def _find_keys(node: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the constant keys of a dict, or the name of a keyword argument, with their expressions."""
    if isinstance(node, ast.keyword) and node.arg:
        yield node.arg, node.value
    elif isinstance(node, ast.Dict):
        for key, value in zip(node.keys, node.values, strict=True):
            if isinstance(key, ast.Constant):
                yield str(key.value), value
