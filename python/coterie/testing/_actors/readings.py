"""Finds the collections, counters and mocks in which a test sees the work of its actors."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from decimal import Decimal
from types import FrameType
from unittest.mock import NonCallableMock

from coterie._base.inspection.frames import callers
from coterie.testing._actors.instrumentation.accesses import Access, access_of, paths_in
from coterie.testing._actors.simulator.objects import COLLECTIONS, is_a
from coterie.testing._actors.simulator.statements import statements_of

_MOCK_RECORDS = frozenset({"call_count", "call_args_list", "mock_calls", "await_count", "await_args_list"})


class Readings:
    """What a test reads in one run."""

    def __init__(self, test: object) -> None:
        self._code = getattr(inspect.unwrap(test), "__code__", None)  # type: ignore[arg-type]
        self._frame: FrameType | None = None

    def keep_variables(self) -> None:
        """Keep the variables of the test, which is among the callers, beyond its return."""
        if self._frame is None:
            self._frame = next(
                (it for it in callers(inspect.currentframe()) if it.f_code is self._code), None
            )

    def release_variables(self) -> None:
        """Let the finalizers of the test's variables run."""
        self._frame = None

    def filled(self) -> Iterator[str]:
        """Yield the expressions that the test reads, such as ``mailer.sent``, unless they are empty or zero."""
        if (frame := self._frame) is None:
            return
        by_line = statements_of(frame.f_code.co_filename)
        statements = {by_line[line]: None for *_, line in frame.f_code.co_lines() if line in by_line}
        variables = frame.f_locals
        expressions = [node for it in statements for node in it.expressions]
        arguments = {it for node in expressions for it in _arguments_of_actors(node)}
        for path in (it for node in expressions for it in paths_in(node) if it.nodes[-1] not in arguments):
            access = access_of(path, frame, variables)
            if access is not None and not access.may_write and _is_filled(access):
                yield ast.unparse(path.nodes[-1])


def _arguments_of_actors(expression: ast.AST) -> Iterator[ast.AST]:
    """Yield what a test hands to `world.start`, which is not reading it."""
    for node in ast.walk(expression):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "start":
            yield from (it for argument in node.args for it in ast.walk(argument))


def _is_filled(access: Access) -> bool:
    for value, following in zip(access.values, access.path.nodes[1:], strict=False):
        if is_a(value, NonCallableMock) and getattr(following, "attr", "") in _MOCK_RECORDS:
            return bool(value.mock_calls)
    value = access.values[-1]
    # The length of a subclass may be the user's code.
    kinds = (kind for kind in (dict, *COLLECTIONS) if is_a(value, kind))
    return any(kind.__len__(value) for kind in kinds) or (
        type(value) in (int, float, Decimal) and bool(value)
    )
