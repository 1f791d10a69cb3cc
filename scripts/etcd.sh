#!/usr/bin/env bash
# scripts/etcd.sh DIRECTORY: prints the path of an etcd; if none is on PATH, Debian's package is unpacked into DIRECTORY.
# ETCD_SUITE picks another release of Debian.
set -euo pipefail
directory=$(realpath -m "${1:?usage: scripts/etcd.sh DIRECTORY}")
if command -v etcd; then exit; fi
binary=$directory/unpacked/usr/bin/etcd
[ -x "$binary" ] || "$(dirname "$0")/unpack.sh" "$directory" "${ETCD_SUITE:-trixie}" etcd-server
"$binary" --version >&2
echo "$binary"
