#!/usr/bin/env bash
# scripts/test-arm.sh BIN WHEEL: runs the README's examples on the wheel for ARM, and the tests of the pool's
# ring buffers, under qemu-user. It cannot reveal memory ordering bugs, because the emulated CPU has the
# host's memory model.
set -euo pipefail

cd "$(dirname "$0")/.."
bin=$1 wheel=$2 cross=$PWD/target/cross
create() { [ -d "$cross/$1/conda-meta" ] || micromamba create --yes --quiet --prefix "$cross/$1" --channel conda-forge "${@:2}"; }
# This build of qemu also emulates child processes, without needing binfmt_misc in the kernel.
create qemu qemu-execve-aarch64
create arm --platform linux-aarch64 --no-pyc python=3.13
export QEMU_EXECVE=$cross/qemu/bin/qemu-execve-aarch64 QEMU_LD_PREFIX=$cross/qemu/aarch64-conda-linux-gnu/sysroot

"$bin/python" -m pip install --quiet --upgrade --target "$cross/arm/lib/python3.13/site-packages" --only-binary :all: \
    --python-version 3.13 --platform manylinux2014_aarch64 --platform manylinux_2_28_aarch64 "$wheel[array]"
"$QEMU_EXECVE" "$cross/arm/bin/python" scripts/smoke.py
CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=$QEMU_EXECVE scripts/cross.sh "$bin" \
    cargo-zigbuild test --quiet --locked --target aarch64-unknown-linux-gnu --package coterie-pool --lib -- --include-ignored ring::
