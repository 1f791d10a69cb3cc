"""The adapter through which the lower layers work with Dask's objects."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie.array._core.context import ComputeContext
from coterie.array._dask import graphs, inputs, progress, shared
from coterie.array._runtime import foreign


class DaskAdapter:
    """Implements `adapters.Adapter`, which describes the methods."""

    admit = staticmethod(inputs.admit)
    admit_argument = staticmethod(inputs.admit_argument)
    reads_array = staticmethod(inputs.reads_dask_array)
    uses_client = staticmethod(inputs.uses_client)
    prepare = staticmethod(graphs.prepare)
    shared_work = staticmethod(shared.of_request)
    layers_of = staticmethod(graphs.layers_of)
    progress_bars = staticmethod(progress.progress_bars)

    def compute(self, context: ComputeContext, group: list[Any]) -> Sequence[object]:
        import dask

        # Dask returns results in the wrong order if collections of several kinds alternate.
        ordered = sorted(group, key=foreign.is_delayed)
        results = dask.compute(
            *(shared.rebuilt(one, context.shared) for one in ordered), **context.settings_for_dask
        )
        values = dict(zip(map(id, ordered), results, strict=True))
        return [values[id(one)] for one in group]
