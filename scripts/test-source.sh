#!/usr/bin/env bash
# Tests `pip install` of the last commit from a git URL, in a new environment outside the repository.
#
#     scripts/test-source.sh PYTHON
set -euo pipefail

repository=$(realpath "$(dirname "$0")/.."); scripts=$repository/scripts
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
"$1" -m venv environment
# pip builds in an environment of its own, and shares only cargo's target directory with the other steps.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$repository/target}
environment/bin/python -m pip install --quiet --disable-pip-version-check "git+file://$repository"
environment/bin/python -W error "$scripts/smoke.py"
echo "source proved: pip install git+file://…"
