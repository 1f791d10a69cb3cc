#!/usr/bin/env bash
# Runs the Python tests on a free-threaded CPython, 3.14 or later, with the GIL off throughout.
#
#     scripts/test-free-threaded.sh PYTHON [PYTEST'S OPTIONS]
set -euo pipefail

cd "$(dirname "$0")/.."
python=${1:?name a free-threaded Python}
"$python" -c 'import sys, sysconfig; sys.exit(not sysconfig.get_config_var("Py_GIL_DISABLED") and f"{sys.executable} has a GIL")'
environment=.venv-free-threaded
unset PYO3_PYTHON
[ -x "$environment/bin/python" ] || "$python" -m venv "$environment"
"$environment/bin/python" -m pip install --quiet --upgrade "pip>=25.1"
"$environment/bin/python" -m pip install --quiet --group build --group test
rm -rf target/free-threaded/dist
"$environment/bin/maturin" build --quiet --release --locked --interpreter "$environment/bin/python" \
    --target-dir target/free-threaded --out target/free-threaded/dist
"$environment/bin/python" -m pip install --quiet --force-reinstall --no-deps target/free-threaded/dist/*.whl
# PYTHON_GIL is not set, because it would hide that an extension without free-threading support turns the GIL
# on.
"$environment/bin/python" -W error -c 'import sys, coterie, coterie._coterie
assert not sys._is_gil_enabled(), "importing coterie turned the GIL on"
print("GIL off after import:", sys.version)'
"$environment/bin/python" -m pytest -q -n 3 --dist worksteal tests/python "${@:2}"
