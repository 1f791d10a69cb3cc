"""A call that was written for `concurrent.futures` is refused with the pool's own form."""

import numpy as np
import pytest

from coterie import Pool, aio

STARMAP = r"pool\.starmap\(func, zip\(xs, ys\)\)"


@pytest.mark.parametrize("kind", [Pool, aio.Pool])
def test_max_workers_is_called_processes(kind) -> None:
    with pytest.raises(TypeError, match=r"write processes=2, or use coterie\.Executor"):
        kind(max_workers=2)


@pytest.mark.parametrize(("ys", "error"), [([3, 4], TypeError), (np.arange(2), ValueError)])
def test_several_iterables_need_starmap(ys, error) -> None:
    with Pool(1, backend="thread") as pool:
        for call in (pool.map, pool.imap, pool.imap_unordered, lambda *args: pool.map_async(*args).get()):
            with pytest.raises(error, match=STARMAP):
                call(pow, [1, 2], ys)
        assert pool.starmap(pow, zip([1, 2], [3, 4], strict=True)) == [1, 16]
