#!/usr/bin/env bash
# Tests the main use of each extra with the lowest versions that pyproject.toml allows, on the lowest Python.
#
#     scripts/test-lowest.sh WHEEL
set -euo pipefail
set -f # the brackets of extras must not be expanded as globs

cd "$(dirname "$0")/.."
unset PIP_CONSTRAINT # those versions exclude the lowest
wheel=$1 python=.venv-lowest/bin/python
"$(scripts/python.sh "$(sed -n 's/^requires-python = ">=\(.*\)"/\1/p' pyproject.toml)")" -m venv --clear .venv-lowest
$python -m pip install --quiet --no-compile --upgrade "pip>=25.1"
install() { $python -m pip install --quiet --no-compile "$@"; }

# Install all pins together, so that conflicting bounds fail here.
pins=$($python scripts/lowest.py array cron dask etcd metrics ml ray redis zookeeper)
echo "Python $($python -c 'import platform; print(platform.python_version())'):" $pins
install "$wheel" $pins --group test
$python -m pytest -q -n 2 tests/python/array/test_names.py tests/python/ml/test_ml.py tests/python/test_metrics.py \
    tests/python/test_task_schedules.py \
    tests/python/pool/test_initializer.py tests/python/test_stored_releases.py -k 'not accepts_the_class'
$python -m pytest -q tests/engines/test_locks.py tests/engines/test_clusters.py tests/engines/test_local_ray.py -m ci

# The extra `sklearn` allows an older scikit-learn than `ml` does. zarr is not an extra, but its version 2 is
# still common.
pins="$($python scripts/lowest.py array sklearn) zarr<3"
echo "$pins"
install $pins
$python -m pytest -q tests/python/pool/test_joblib.py tests/python/array/test_zarr_versions.py
