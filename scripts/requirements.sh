#!/usr/bin/env bash
# Checks the build's requirements, and prints how to install any that are missing or too old.
#
#     scripts/requirements.sh PYTHON [CARGO]
set -uo pipefail

cd "$(dirname "$0")/.."
python=$1 cargo=${2:-cargo} packages=() status=0
needed_python=$(sed -n 's/^requires-python = ">=\(.*\)"/\1/p' pyproject.toml)
needed_rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)

say() { printf '%s\n' "$*" >&2; status=1; }
is_older() { [ "$1" != "$2" ] && [ "$(printf '%s\n' "$1" "$2" | sort -V | head -n 1)" = "$1" ]; }
# Link a real program, because Debian's gcc can be installed without the C library's files.
links() {
    local directory; directory=$(mktemp -d)
    cc -x c -o "$directory/program" - 2> /dev/null <<< 'int main(void) { return 0; }'
    local linked=$?; rm -r "$directory"; return $linked
}

found=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2> /dev/null)
if [ -z "$found" ] && [ "$python" != python3 ]; then
    say "$python does not start. Install it, or name another one: make PYTHON=python3 demo"
elif [ -z "$found" ]; then
    packages+=(python3 python3-venv)
elif is_older "$found" "$needed_python"; then
    say "Coterie needs Python $needed_python or later, and $python is Python $found. Install a newer one, and name it: make PYTHON=python$needed_python demo"
elif ! "$python" -c 'import ensurepip, venv' 2> /dev/null; then
    packages+=("$(basename "$python")-venv") # only Debian and Ubuntu package this separately
fi
links || packages+=(gcc libc6-dev)

rust=$("$cargo" --version 2> /dev/null | cut -d ' ' -f 2)
if [ -n "$rust" ] && ! is_older "$rust" "$needed_rust"; then
    install_rust=
elif [ -z "$rust" ] && [ -x "${HOME:-}/.cargo/bin/cargo" ] && ! command -v cargo > /dev/null; then
    say "Rust is installed, but is not on your PATH. Type: . ~/.cargo/env"
    install_rust=
elif command -v rustup > /dev/null; then
    install_rust='rustup update stable && rustup default stable'
else
    install_rust="curl --proto '=https' -sSf https://sh.rustup.rs | sh -s -- -y && . ~/.cargo/env"
    command -v curl > /dev/null || packages+=(curl)
fi

if [ ${#packages[@]} != 0 ]; then
    if command -v apt-get > /dev/null; then
        say "Some of Debian's packages are missing. Type: $([ "$(id -u)" = 0 ] || echo 'sudo ')apt install ${packages[*]}"
    elif [ "$(uname)" = Darwin ]; then
        say "Python $needed_python or a C compiler is missing. Type: xcode-select --install && brew install python"
    else
        say "Some packages are missing. Install what your system has for these packages of Debian: ${packages[*]}"
    fi
fi
[ -z "$install_rust" ] ||
    say "Coterie needs Rust $needed_rust or later, and ${rust:+only }${rust:-none} is installed. Type: $install_rust"
exit $status
