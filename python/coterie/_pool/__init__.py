"""The process and thread pool.

- `pool.py`, `executor.py`, `asynchronous.py`: the interfaces of multiprocessing, `concurrent.futures` and asyncio.
- `options.py`, `runtime.py`, `host.py`: a pool's options; its open calls; the core's callbacks and the pool's end.
- `backends/`: processes, threads and clusters behind one interface.
- `results.py`, `outcome.py`, `stats.py`, `progress.py`: results, statistics, and progress bars.
- `lazy.py`, `submitter.py`, `read_ahead.py`: the results of a lazy map; its input; how far it runs ahead.
- `reductions.py`, `functions.py`, `failures.py`, `side_effects.py`, `shared_copies.py`: pickling of data and exceptions.
  `coterie._serialization` decides how code is sent.
- `mapped_files.py`: memory maps, which travel as their files.
- `chunks.py`, `whole_chunks.py`: items that share objects; results that do.
- `repeated_draws.py`: chunks that would repeat each other's random numbers.
- `starters/`, `template.py`, `worker.py`: starting workers, and the workers' main function.
- `forks.py`: whether this process can be forked; `starters/choice.py` acts on the answer.
- `relay.py`, `seeds.py`, `limits.py`, `cpus.py`: output, random numbers and numeric threads of tasks; the number of CPUs.
- `notebook/`: fresh workers and changed globals for a notebook's cells.
- `reusable.py`: the workers of joblib's backend.
"""

from __future__ import annotations
