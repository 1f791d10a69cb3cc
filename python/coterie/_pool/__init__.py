"""The process and thread pool.

- `pool.py`, `executor.py`, `asynchronous.py`: the interfaces of multiprocessing, `concurrent.futures` and asyncio.
- `options.py`, `runtime.py`, `host.py`: a pool's options; its state; the core's callbacks and the pool's end.
- `results.py`, `outcome.py`, `stats.py`, `progress.py`: results, statistics, and progress bars.
- `lazy.py`, `submitter.py`, `read_ahead.py`: the results of a lazy map; its input; how far it runs ahead.
- `reductions.py`, `functions.py`, `by_value.py`, `reach.py`, `initialized.py`, `chunks.py`, `copies.py`: pickling.
- `starters/`, `template.py`, `worker.py`: starting workers, and the workers' main function.
- `forks.py`: whether this process can be forked; `starters/choice.py` acts on the answer.
- `relay.py`, `seeds.py`, `limits.py`, `cpus.py`: output, random numbers and numeric threads of tasks; the number of CPUs.
- `notebooks.py`: detects the running cell of a notebook, so that each cell gets its own workers.
- `changes.py`, `fingerprints.py`, `generators.py`: the globals that a cell changes; a notebook's random numbers.
- `reusable.py`: the workers of joblib's backend.
"""

from __future__ import annotations
