#!/usr/bin/env bash
# scripts/pinned.sh PACKAGE [SERIES]: prints the version of a package of conda-forge that constraints.txt names, for
# example 3.14.8 for `python 3.14`. Without such a line, it prints a pattern for all versions of the series.
set -euo pipefail

series=${2:+$2.}
version=$(sed -n "s/^# conda-forge: $1==\($series.*\)/\1/p" "$(dirname "$0")/../constraints.txt")
echo "${version:-$series*}"
