"""Where work runs, and how it gets there: task graphs on Dask, on Ray, and on a pool.

Here, an *engine* is what the public argument `engine=` selects: a cluster or a pool. The code that evaluates arrays,
in `src/array/`, is the *array engine*.

- `choice.py`, `scope.py`: the rule that chooses an engine, and the state of a `use_engine` block. They load quickly.
- `engines.py`: opens the engine for an address, a client or a pool.
- `graph.py`, `tasks.py`: task graphs, and what is sent with each task.
- `clusters.py`, `dask.py`, `dask_plugin.py`, `ray.py`, `local_ray.py`, `on_pool.py`: the engines.
- `layers.py`: graphs that Dask's own functions submit, such as `Client.compute`.
- `pool_core.py`, `pool_chunks.py`: the core and the workers of a pool with `engine=`.
- `program.py`, `modules.py`, `references.py`: the source and the settings that tasks need, and the check of a worker.
- `imports.py`: how a worker imports that source.
- `ray_objects.py`: pickling Ray's own objects.
"""
