#!/usr/bin/env bash
# Tests a wheel for Windows under Wine. Start it through scripts/wine.sh, whose BIN has the wheel for Linux.
#
#     scripts/test-windows.sh [PART...]
set -euo pipefail

cd "$(dirname "$0")/.."

wheel() {
    local wheels=$CARGO_TARGET_DIR/wheels
    rm -rf "$wheels"
    maturin build --quiet --release --locked --target "$CARGO_BUILD_TARGET" --out "$wheels"
    # The services that wine.sh started have ended if the build took over a minute.
    wineserver --persistent=60 < /dev/null > /dev/null 2>&1 || true # it may be running
    wine cmd /c exit < /dev/null > /dev/null 2>&1
    wine-python -m pip install --quiet --no-index --no-deps --force-reinstall "Z:$(echo "$wheels"/*.whl)"
}

readme() {
    wine-python -W error scripts/smoke.py
    wine-python -m coterie demo
}

quick() { wine-python -m pytest -q -n 3 --dist worksteal -m "not slow" tests/python; }

killed() { wine-python -m pytest -q tests/windows/test_killed.py; }

exchange() { python -m pytest -q tests/windows/test_exchange.py; }

# The other tests in Rust are of pure code, which is the same on every system.
rust() {
    cargo test --quiet --locked --features mutants --test member < /dev/null 2>&1 | cat
    cargo test --quiet --locked --features mutants --lib --workspace --exclude coterie --exclude coterie-core \
        --exclude coterie-macros --exclude fuzz < /dev/null 2>&1 | cat
}

[ $# -gt 0 ] || set -- wheel readme quick killed exchange rust
for part in "$@"; do
    printf '\n== %s\n' "$part"
    before=$SECONDS
    "$part"
    echo "$part: passed in $((SECONDS - before)) s"
done
