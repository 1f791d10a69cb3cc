#!/usr/bin/env bash
# scripts/wine.sh BIN COMMAND…: runs a command with a `cargo` and a `maturin` that build for Windows, and with
# `wine-python`, the Python for Windows of a virtual environment that has the packages of the tests. BIN has maturin and uv.
#
# The first call installs all that into target/wine, and Rust's standard library for Windows with rustup. It needs
# Debian 12 on x86-64, and micromamba.
set -euo pipefail

cd "$(dirname "$0")/.."
bin=$(realpath "$1")
home=${WINE_HOME:-$PWD/target/wine}
usr=$home/debian/usr
python=3.13
target=x86_64-pc-windows-gnu
mingw=x86_64-w64-mingw32

export PATH=$home/bin:$bin:$PATH:$usr/bin
export WINEPREFIX=$home/prefix WINELOADER=$usr/lib/wine/wine64 WINEDEBUG=-all
# No Mono, Gecko, menu entries or debugger, and no mount manager, with which `os.stat` takes three times as long.
# NumPy needs Python's own ucrtbase.dll, because Wine's lacks `crealf`.
export WINEDLLOVERRIDES="mscoree=;mshtml=;winemenubuilder.exe=;winedbg.exe=;mountmgr.sys=;ucrtbase=n,b"
export CARGO_BUILD_TARGET=$target CARGO_TARGET_DIR=$home/target CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=wine
export PYO3_NO_PYTHON=1
unset PYO3_PYTHON PIP_CONSTRAINT PIP_BUILD_CONSTRAINT

# command_for NAME LINE: creates a command in our own bin directory.
command_for() {
    printf '#!/usr/bin/env bash\nset -o pipefail\n%s\n' "$2" > "$home/bin/$1"
    chmod +x "$home/bin/$1"
}

# Wine and MinGW, with those of their dependencies that this machine lacks.
install_wine() {
    local apt=$home/apt mirror options package zlib libraries
    mkdir -p "$apt"/{lists/partial,cache/archives/partial,parts}
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Created-By: Packages' | grep -E '/debian/?$' | sed -n 1p)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror bookworm main" > "$apt/sources.list"
    options=(-qq -o Dir::Etc::sourcelist="$apt/sources.list" -o Dir::Etc::sourceparts="$apt/parts"
        -o Dir::State::lists="$apt/lists" -o Dir::Cache="$apt/cache" -o Debug::NoLocking=1)
    apt-get "${options[@]}" update
    apt-get "${options[@]}" install --yes --download-only --reinstall --no-install-recommends wine64 libwine libz-mingw-w64 \
        gcc-mingw-w64-x86-64-win32 binutils-mingw-w64-x86-64 mingw-w64-x86-64-dev mingw-w64-common
    for package in "$apt"/cache/archives/*.deb; do
        dpkg-deb --extract "$package" "$home/debian"
    done

    # Do what the packages' install scripts would do, and replace their commands, which have absolute paths.
    zlib=$usr/lib/x86_64-linux-gnu/wine/x86_64-windows/zlib1.dll
    cp "$usr/$mingw/lib/zlib1.dll" "$zlib"
    printf 'Wine builtin DLL' | dd of="$zlib" bs=32 seek=2 conv=notrunc,sync status=none
    ln -sf wineserver64 "$usr/lib/wine/wineserver"
    ln -sf "$usr/bin/$mingw-gcc-win32" "$home/bin/$mingw-gcc"
    libraries=$usr/lib/x86_64-linux-gnu:$home/debian/lib/x86_64-linux-gnu
    command_for wine "LD_LIBRARY_PATH=\"$libraries\" exec \"$usr/lib/wine/wine64\" \"\$@\""
    command_for wineserver "exec \"$usr/lib/wine/wineserver64\" \"\$@\""
}

install_prefix() {
    wine wineboot --init < /dev/null > "$home/wineboot.log" 2>&1
    wine winecfg -v win10 < /dev/null >> "$home/wineboot.log" 2>&1
    wineserver --wait
    # Rust's standard library imports ProcessPrng, which Wine 8.0 lacks.
    "$mingw-gcc" -shared -x c - -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll" -ladvapi32 <<'END'
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE bytes, SIZE_T count) { return RtlGenRandom(bytes, count); }
END
}

install_python() {
    micromamba create --yes --quiet --prefix "$home/python" --platform win-64 --channel conda-forge "python=$python"
    # With these, `platform.uname` and `shutil.copy2` call functions that Wine 8.0 lacks.
    rm -f "$home/python/DLLs/_wmi.pyd"
    printf 'import _winapi\ndel _winapi.CopyFile2\n' > "$home/python/Lib/sitecustomize.py"
    wine "$home/python/python.exe" -m venv "Z:$home/environment" < /dev/null 2>&1 | cat
    # Python does not start under Wine 8.0 if its output is a file.
    command_for wine-python "wine \"$home/environment/Scripts/python.exe\" \"\$@\" < /dev/null 2>&1 | cat"
}

# Unlike pip, uv reads the markers of requirements for another system.
install_packages() {
    uv pip install --quiet --python "$bin/python" --target "$home/environment/Lib/site-packages" --only-binary :all: \
        --python-platform windows --python-version $python --constraint constraints.txt --group test cloudpickle
}

rustup --quiet target add $target
mkdir -p "$home"/{bin,installed}
[ "$home/installed/packages" -nt constraints.txt ] || rm -f "$home/installed/packages"
for part in wine prefix python packages; do
    if [ ! -e "$home/installed/$part" ]; then
        echo "Installing for Windows: $part" >&2
        "install_$part" >&2
        touch "$home/installed/$part"
    fi
done

# Wine's services would inherit the output of the first program, and keep it open. They end a minute after the last one.
wineserver --persistent=60 < /dev/null > /dev/null 2>&1 || true # it may be running
wine cmd /c exit < /dev/null > /dev/null 2>&1
# Linux may place a new process's heap on an address that Wine needs, and `CreateProcess` then fails with error 1359.
# Fixed addresses prevent that, but some containers do not allow them.
if setarch --addr-no-randomize true 2> /dev/null; then
    exec setarch --addr-no-randomize "${@:2}"
fi
exec "${@:2}"
