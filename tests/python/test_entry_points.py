"""Installed but unused, Coterie changes nothing for xarray and pytest."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]
# Makes xarray see the entry points of this tree, whichever release is installed.
SETUP = f"""
import sys
from importlib.metadata import EntryPoint, entry_points
import numpy as np, xarray as xr
from xarray.namedarray import parallelcompat
points = [one for one in entry_points(group="xarray.chunkmanagers") if "coterie" not in one.name]
points += [EntryPoint(*one, "") for one in {PROJECT["entry-points"]["xarray.chunkmanagers"]}.items()]
parallelcompat.entry_points = lambda group: points
x = xr.DataArray(np.arange(4.0))
"""
NO_DASK = """
import importlib.util, sys
class NoDask:
    def find_spec(name, *_):
        if name == "dask":
            raise ModuleNotFoundError(name=name)
sys.meta_path.insert(0, NoDask)
find_spec = importlib.util.find_spec
importlib.util.find_spec = lambda name, *more: None if name.startswith("dask") else find_spec(name, *more)
"""


def run(program):
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False
    )
    assert not done.returncode, done.stderr


@pytest.mark.ci
@pytest.mark.slow
def test_xarray_with_dask_imports_no_array_code_until_it_is_asked_for():
    run(f"""{SETUP}
assert x.chunk(2).mean().compute() == 1.5
assert not {{"coterie.array", "coterie._coterie"}} & sys.modules.keys()
ours = x.chunk(2, chunked_array_type="coterie")
assert type(ours.data).__module__ == "coterie.array"
assert ours.mean().compute() == 1.5
""")


@pytest.mark.slow
def test_xarray_without_dask_does_not_make_coterie_its_default():
    run(f"""{NO_DASK}{SETUP}
import zarr
store = zarr.storage.MemoryStore()
x.to_dataset(name="x").to_zarr(store)
assert xr.open_zarr(store).x.chunks is None
assert xr.open_zarr(store, chunked_array_type="coterie").x.chunks == ((4,),)
""")


@pytest.mark.slow
def test_an_old_numpy_is_named_in_the_error():
    run("""
import numpy, pytest
del numpy.__array_namespace_info__
with pytest.raises(ModuleNotFoundError, match="needs NumPy 2.1.1"):
    import coterie.array
""")


@pytest.mark.slow
def test_the_plugin_of_pytest_imports_nothing_heavy():
    run(f"""
import sys, {PROJECT["entry-points"]["pytest11"]["coterie"]}
assert not {{"numpy", "coterie._coterie", "coterie.sim"}} & sys.modules.keys()
""")
