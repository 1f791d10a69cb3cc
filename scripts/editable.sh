#!/usr/bin/env bash
# scripts/editable.sh BIN: installs the source tree into the environment whose programs are in BIN.
# Unlike `maturin develop`, it compiles nothing: `make dev` takes the extension from the Rust tests' build.
set -euo pipefail

cd "$(dirname "$0")/.."
bin=$(realpath "$1") work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
metadata=$("$bin/maturin" pep517 write-dist-info --metadata-directory "$work" --interpreter "$bin/python" 2> /dev/null | tail -n 1)
echo "$PWD/python" > "$work/coterie.pth"
cd "$work"
touch "$metadata/RECORD" # pip fills it
wheel=${metadata%.dist-info}-py3-none-any.whl
"$bin/python" -m zipfile --create "$wheel" "$metadata" coterie.pth
"$bin/python" -m pip install --quiet --force-reinstall --no-deps "$wheel"
"$bin/python" -m pip install --quiet "$wheel[array]"
