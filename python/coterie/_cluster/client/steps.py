"""The steps and conditions of a transaction."""

from __future__ import annotations

import logging
from datetime import timedelta
from typing import Any, Literal, Self, TypeVar

from coterie._base.exports import public
from coterie._cluster.client.arguments import whole_number
from coterie._cluster.client.bases import Requester
from coterie._cluster.client.cores import Compare, Step, TransactionReply
from coterie._cluster.client.holds import checked_key_ttl
from coterie._cluster.client.keys import RECIPES, KeySpan, around_recipes, chosen_keys, frozen
from coterie._cluster.client.values import Entry, Key, TransactionResult, Value
from coterie.exceptions import ConfigError

_Core = TypeVar("_Core")

_log = logging.getLogger("coterie.client")


@public("coterie.client")
class Steps:
    """Steps that take effect together, in one revision, or not at all. No two steps may change the same key.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     steps = client.kv.transaction().put("a", "1").get("a").delete("b")
    ...     result = steps.commit()
    >>> result.results[1].value, result.results[2]
    (b'1', 0)
    """

    def __init__(self) -> None:
        self._steps: list[Step] = []

    def put(self, key: Key, value: Value, *, ttl: float | timedelta | None = None) -> Self:
        """Set a key. With `ttl`, it is deleted after that many seconds."""
        if (seconds := checked_key_ttl(ttl)) is None:
            self._steps.append(("put", key, frozen(value)))
        else:
            self._steps.append(("put", key, frozen(value), seconds))
        return self

    def delete(self, key: Key | None = None, *, prefix: Key | None = None) -> Self:
        """Delete a key, or all keys that begin with `prefix`, as `KeyValue.delete` does."""
        name, is_prefix = chosen_keys(key, prefix)
        spans: list[Key] = [*around_recipes(name, None, True)] if is_prefix else []
        self._steps += [("delete", each, is_prefix) for each in spans or [name]]
        return self

    def get(self, key: Key) -> Self:
        """Read a key, as the earlier steps have left it."""
        self._steps.append(("get", key, False))
        return self

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {_described(self._steps)}>"


class Conditional(Steps, Requester[_Core]):
    """Steps with conditions, and with other steps for when the conditions do not hold."""

    _was_sent = False
    # Whether this process has logged a transaction that was never committed.
    _has_logged = False

    def __init__(self, core: _Core, timeout: float) -> None:
        Steps.__init__(self)
        Requester.__init__(self, core, timeout)
        self._compares: list[Compare] = []
        self._otherwise = Steps()
        self._failure = self._otherwise._steps  # noqa: SLF001 - both objects are `Steps`

    def require(
        self,
        key: Key,
        *,
        value: Value | None = None,
        exists: bool | None = None,
        version: int | None = None,
        create_revision: int | None = None,
        mod_revision: int | None = None,
        comparison: Literal["==", "!=", "<", ">"] = "==",
    ) -> Self:
        """Add a condition on a key. The steps are done only if all conditions hold.

        Parameters
        ----------
        key
            The key to check.
        value, version, create_revision, mod_revision
            The expected property: give exactly one of these, or `exists`. A key that does not exist has version 0 and
            revisions 0, and is not equal to any value.
        exists
            Whether the key must exist.
        comparison
            The operator between the key's actual property (left) and the given one (right).
        """
        numbers = {"version": version, "create_revision": create_revision, "mod_revision": mod_revision}
        properties: dict[str, Any] = {"value": value, **numbers}
        given = {name: expected for name, expected in properties.items() if expected is not None}
        if exists is not None:
            if given or comparison != "==":
                raise ConfigError(
                    "exists cannot be combined with other conditions; use another require() for them"
                )
            # A key has version 0 exactly when it does not exist.
            given = {"version": 0}
            comparison = ">" if exists else "=="
        if len(given) != 1:
            raise ConfigError(
                "require() needs exactly one condition: value, exists, version, create_revision or mod_revision"
            )
        [(what, expected)] = given.items()
        checked = whole_number(what, expected) if what in numbers else frozen(expected)
        self._compares.append((what, comparison, key, False, checked))
        return self

    @property
    def otherwise(self) -> Steps:
        """The steps to do when the conditions do not hold."""
        return self._otherwise

    def _result(self, reply: TransactionReply) -> TransactionResult:
        succeeded, raw_results, revision = reply
        steps = self._steps if succeeded else self._failure
        results: list[Any] = []
        for step, result in zip(steps, raw_results, strict=True):
            if step[0] == "get":
                results.append(Entry(*result[0]) if result else None)
            elif step[0] == "delete" and _is_continuation(step):
                results[-1] += result
            else:
                results.append(result)
        return TransactionResult(succeeded, results, revision)

    def __del__(self) -> None:
        if self._was_sent or Conditional._has_logged:
            return
        if writes := [step for step in [*self._steps, *self._failure] if step[0] != "get"]:
            Conditional._has_logged = True
            _log.warning(
                "a transaction was dropped without a call of commit(), so it has not written anything (%s); "
                "further ones are not logged",
                _described(writes),
            )

    def __repr__(self) -> str:
        steps = f"then {_described(self._steps)}; otherwise {_described(self._failure)}"
        return f"<{type(self).__name__}: conditions={len(self._compares)}; {steps}>"


def _is_continuation(step: Step) -> bool:
    """Return whether a step is the second half of a deletion that goes around the keys of recipes."""
    return isinstance(step[1], KeySpan) and step[1] > RECIPES


def _described(steps: list[Step]) -> str:
    """Return the operation and the key of each step. Values are left out, because they may be large or secret."""
    return ", ".join(f"{step[0]} {step[1]!r}" for step in steps if not _is_continuation(step)) or "nothing"
