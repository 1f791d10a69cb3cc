"""Run a module as `python -m` does, on the standard library's process pools or with Coterie's in their place."""

import argparse
import concurrent.futures
import contextlib
import multiprocessing
import runpy
import sys
from pathlib import Path


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--start-method", default="default")
    parser.add_argument("--coterie", type=Path, help="use Coterie, and count its finished items in this file")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="the module and its arguments")
    options = parser.parse_args()
    if options.start_method != "default":
        multiprocessing.set_start_method(options.start_method)
    sys.argv = options.command
    with replace_pools(options.coterie) if options.coterie else contextlib.nullcontext():
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


@contextlib.contextmanager
def replace_pools(count_file):
    import coterie  # noqa: PLC0415 - the peer runs without it

    pools = []

    def record_instances(base):
        class Recorded(base):
            def __init__(self, *args, **kwargs):
                super().__init__(*args, **kwargs)
                pools.append(self)

        return Recorded

    multiprocessing.Pool = record_instances(coterie.Pool)
    concurrent.futures.ProcessPoolExecutor = record_instances(coterie.Executor)
    try:
        yield
    finally:
        count_file.write_text(str(sum(pool.stats().done for pool in pools)))


if __name__ == "__main__":
    main()
