"""Pools work beside the common scientific packages, imported and used, and fork wherever that is safe.

`make test-scientific` installs all of these packages. The rows of those that are missing are skipped.
"""

from __future__ import annotations

import ctypes.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.programs import output_of, read_program, run_python

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere workers are not forked by default")

# For each package, work that starts its threads if it has any. `x` is a matrix of 600 × 600 numbers.
FORKED = {
    "numpy": "numpy.linalg.inv(x @ x + numpy.eye(600))",
    "scipy": "import scipy.fft, scipy.linalg; scipy.linalg.lu(x); scipy.fft.fft(x, workers=2)",
    "pandas": "frame = pandas.DataFrame(x); (frame * frame).groupby(frame[0] > 0.5).sum()",
    "numexpr": "numexpr.evaluate('2 * x + 1', {'x': x})",
    "pyarrow": "pyarrow.table({'k': x.ravel() > 0.5}).group_by('k').aggregate([('k', 'count')])",
    "matplotlib": "import matplotlib.figure as f; f.Figure().savefig(io.BytesIO())",
    "h5py": "h5py.File(io.BytesIO(), 'w').create_dataset('x', data=x, compression='gzip')",
    "netCDF4": "netCDF4.Dataset('x', 'w', diskless=True).close()",
    "xarray": "xarray.set_options(use_numbagg=False); xarray.DataArray(x).rolling(dim_0=3).mean()",
    "zarr": "zarr.array(x, chunks=(100, 100))[:]",
    "dask": "import dask.array; dask.array.from_array(x, 100).sum().compute(num_workers=2, pool=Threads(2))",
    "statsmodels": "from statsmodels.api import OLS; OLS(x[:, 0], x[:, 1:50]).fit()",
    "sympy": "sympy.factor(sympy.Symbol('a') ** 2 - 1)",
    "networkx": "networkx.pagerank(networkx.path_graph(100))",
    "PIL": "import PIL.Image; PIL.Image.fromarray(x > 0.5).save(io.BytesIO(), 'png')",
    "skimage": "skimage.filters.gaussian(x)",
    "cv2": "cv2.GaussianBlur(cv2.resize(x, (2000, 2000)), (9, 9), 0)",
    "duckdb": "duckdb.connect().sql('select sum(i) from range(1000000) t(i)').fetchall()",
    "sklearn": "from sklearn.cluster import KMeans; KMeans(2, n_init=1, max_iter=2).fit(x)",
    "torch": "torch.from_numpy(x).exp().sum()",
    "xgboost": "xgboost.train({}, xgboost.DMatrix(x, x[:, 0]), 1)",
    "lightgbm": "lightgbm.train({'verbose': -1, 'num_threads': 2}, lightgbm.Dataset(x, x[:, 0].copy()), 1)",
}
# These start threads for which a forked process would wait. Numba regards a fork as unsafe after it has used OpenMP.
NOT_FORKED_AFTER_USE = {
    "numba": "numba.vectorize(['f8(f8)'], target='parallel')(lambda a: a + 1)(x)",
    "numbagg": "numbagg.move_mean(x, window=3)",  # xarray uses it if it is installed
    "jax": "jax.numpy.exp(x).block_until_ready()",
    "polars": "polars.DataFrame({'k': x.ravel() > 0.5}).group_by('k').len()",
}
PROGRAM = read_program(__file__, "use_package.py")
PROGRAMS = Path(__file__).with_name("programs")


def run(program: str, directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    script = directory / "program.py"
    script.write_text(program)
    # Two threads, also on a machine with one physical core.
    return run_python(script, *arguments, env={"OMP_NUM_THREADS": "2"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "package",
    [
        pytest.param(name, marks=pytest.mark.requires(package=name))
        for name in (*FORKED, *NOT_FORKED_AFTER_USE)
    ],
)
def test_workers_use_a_package_that_the_program_has_imported_and_used(package: str, tmp_path: Path) -> None:
    done = run(PROGRAM, tmp_path, package, {**FORKED, **NOT_FORKED_AFTER_USE}[package])
    assert done.returncode == 0, done.stderr
    after_import, after_use = done.stdout.split()
    assert after_import == "seen", done.stderr
    assert after_use == ("seen" if package in FORKED else "lost"), done.stderr


@pytest.mark.slow
def test_openmp_that_is_only_loaded_does_not_stop_a_fork_beside_threads_of_openblas(tmp_path: Path) -> None:
    # The thread that imports NumPy gives its name to OpenBLAS's threads, on Python 3.14 and later.
    program = """
import string, threading
importer = threading.Thread(target=__import__, args=["numpy"], name="loader")
importer.start()
importer.join()
import numpy, sklearn, coterie
string.SETTING = "seen"
for _ in range(2):
    with coterie.Pool(1) as pool:
        print(pool.apply(lambda: getattr(string, "SETTING", "lost")))
    numpy.ones((500, 500)) @ numpy.ones((500, 500))
"""
    done = run(program, tmp_path)
    assert (done.stdout, done.stderr) == ("seen\nseen\n", "")


@pytest.mark.slow
def test_openmp_that_cannot_pause_stops_a_fork_if_the_stacks_of_threads_cannot_be_read(
    tmp_path: Path,
) -> None:
    program = """
import numpy, coterie
from coterie._base.system import threads
threads._libraries_on_stack = lambda *_: None
threads.openmp.pause = lambda _: False
print(threads.blocking_fork())
import sklearn
print(*threads.blocking_fork())
"""
    without, with_openmp = run(program, tmp_path).stdout.splitlines()
    assert without == "[]"
    assert with_openmp.startswith("libgomp") or os.cpu_count() == 1


@pytest.mark.slow
@pytest.mark.requires(package="lightgbm")
@pytest.mark.requires(package="torch")
def test_workers_that_are_forked_after_training_get_the_same_models() -> None:
    output = output_of(PROGRAMS / "train_before_and_after_fork.py")
    assert output.splitlines() == ["1 forked", "2 forked"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["omp", "iomp5"], ids=["LLVM", "Intel"])
def test_the_threads_of_a_runtime_other_than_libgomp_stop_a_fork(name: str) -> None:
    installed = Path(sys.prefix, "lib", f"lib{name}.so")
    runtime = installed if installed.exists() else ctypes.util.find_library(name)
    if runtime is None:
        pytest.skip(f"lib{name} is not installed")
    assert output_of(PROGRAMS / "fork_after_openmp.py", "this_thread", runtime).split() == ["imported"] * 2
