#!/usr/bin/env bash
# scripts/python.sh [VERSION]: prints the path of a CPython of that version, such as 3.11 or 3.14t, or else of
# the newest one. It looks on this machine and, if micromamba is installed, in conda-forge; that one is
# installed into target/pythons, at the version that constraints.txt names unless the newest is wanted.
set -euo pipefail

cd "$(dirname "$0")/.."
wanted=${1:-}

installed() { # prints "VERSION PATH" of each interpreter that starts (a version manager's shim may not)
    local candidate
    for candidate in $(compgen -c python3. | grep -E '^python3\.[0-9]+t?$' | sort -u | xargs -r -n 1 which -a) \
        "$HOME"/.pyenv/versions/3.*/bin/python "$PWD"/target/pythons/*/bin/python; do
        "$candidate" -c 'import ensurepip, sys; print("%d.%d" % sys.version_info[:2] + sys.abiflags, sys.executable)' 2> /dev/null || true
    done
}
chosen() { installed | awk -v wanted="$wanted" '(wanted == "" && $1 !~ /t/) || $1 == wanted' | sort -V | tail -n 1; }

read -r version python <<< "$(chosen)"
if command -v micromamba > /dev/null && { [ -z "$wanted" ] || [ -z "$python" ]; }; then
    prefix=$PWD/target/pythons/${wanted:-newest}
    if [ ! -x "$prefix/bin/python" ]; then
        # The build strings of free-threaded Pythons end in a letter, which this pattern excludes.
        pinned=$(scripts/pinned.sh python "$wanted")
        [ -n "$wanted" ] || pinned='3.*'
        package="python[version=\"$pinned\",build=\"^.*_(cpython|cp3[0-9]+)\$\"]"
        [[ $wanted != *t ]] || package=python-freethreading=$(scripts/pinned.sh python-freethreading "${wanted%t}")
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$package" >&2 ||
            echo "conda-forge's Python ${wanted:-} could not be installed" >&2
        read -r version python <<< "$(chosen)"
    fi
fi
[ -n "$python" ] || { echo "there is no Python ${wanted:-3}: install it, or micromamba" >&2; exit 1; }
echo "$python"
