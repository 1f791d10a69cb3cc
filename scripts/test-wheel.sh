#!/usr/bin/env bash
# Tests a wheel in an empty environment: without Rust on the path, with only the packages that the wheel
# requires, and in a directory without sources.
#
#     scripts/test-wheel.sh PYTHON WHEEL
set -euo pipefail

python=$(command -v "$1"); wheel=$(realpath "$2"); scripts=$(realpath "$(dirname "$0")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
empty=(env -i HOME="$work" LANG=C.UTF-8 PATH=/usr/bin:/bin)
if "${empty[@]}" bash -c 'command -v cargo rustc'; then
    echo "Rust is in /usr/bin, so this cannot prove that the wheel does without" >&2; exit 1
fi
"${empty[@]}" "$python" -m venv environment
# The required packages are downloaded from the caller's package index, which the empty environment does not
# know.
environment/bin/python -m pip download --quiet --disable-pip-version-check --only-binary :all: --dest needs "${wheel}[array]"
install() { "${empty[@]}" environment/bin/python -m pip install --quiet --no-index --find-links needs --disable-pip-version-check "$1"; }
install "$wheel"
"${empty[@]}" environment/bin/python -W error "$scripts/smoke.py"
"${empty[@]}" environment/bin/python -m coterie demo > demo.txt || { cat demo.txt; exit 1; }
"${empty[@]}" environment/bin/coterie --version
install "${wheel}[array]" # one of the README's programs needs NumPy
"${empty[@]}" environment/bin/python -W error "$scripts/smoke.py"
echo "wheel proved by $("$python" -VV | head -n 1): $(basename "$wheel"), $(du -k "$wheel" | cut -f 1) kB; the tour is $(wc -l < demo.txt) lines long"
