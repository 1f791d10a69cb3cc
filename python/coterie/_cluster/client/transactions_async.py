"""Transactions."""

from __future__ import annotations

from datetime import timedelta

from coterie._base.exports import public
from coterie._cluster.client.asyncio_cores import Core
from coterie._cluster.client.steps import Conditional
from coterie._cluster.client.values import TransactionResult


@public("coterie.aio")
class Transaction(Conditional[Core]):
    """A transaction: runs its steps if all its conditions hold, and the steps of `otherwise` if not.

    All steps take effect in one revision of the store.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         _ = await client.kv.put("stock", "1")
    ...         sale = client.kv.transaction().require("stock", value="1").put("stock", "0").put("sold", "1")
    ...         _ = sale.otherwise.get("stock")
    ...         first, second = await sale.commit(), await sale.commit()
    ...         print(first.succeeded, second.succeeded, second.results[0].value)
    >>> asyncio.run(main())
    True False b'0'
    """

    async def commit(self, *, timeout: float | timedelta | None = None) -> TransactionResult:
        """Run the transaction, and return its result. A transaction may be committed several times.

        Raises
        ------
        RequestError
            If two steps of one branch change the same key, or a branch has more than 128 steps.
        """
        self._was_sent = True
        reply = await self._core.transaction(self._compares, self._steps, self._failure, self._wait(timeout))
        return self._result(reply)
