#!/usr/bin/env bash
# scripts/proxy-tools.sh COMMAND…: runs a command with the programs that benches/bench_proxy.py needs on its PATH.
# Those that this machine lacks are unpacked from Debian into target/proxy-tools.
set -euo pipefail

scripts=$(realpath "$(dirname "$0")")
tools=$(dirname "$scripts")/target/proxy-tools
export PATH=$PATH:/usr/sbin:$tools/unpacked/usr/sbin:$tools/unpacked/usr/bin
export LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$tools/unpacked/usr/lib/$(uname -m)-linux-gnu
missing=()
for program in nginx haproxy wrk hey; do
    command -v "$program" > /dev/null || missing+=("$program")
done
[ ${#missing[@]} = 0 ] || WITH_DEPENDENCIES=yes "$scripts/unpack.sh" "$tools" bookworm "${missing[@]}"
exec "$@"
