#!/usr/bin/env bash
# scripts/unpack.sh DIRECTORY SUITE PACKAGE…: unpacks packages of a Debian release into DIRECTORY/unpacked.
# With WITH_DEPENDENCIES=yes, it adds the dependencies that this machine lacks. The system does not change:
# apt keeps its lists for this below DIRECTORY.
set -euo pipefail
directory=$(realpath -m "${1:?usage: scripts/unpack.sh DIRECTORY SUITE PACKAGE…}") suite=$2
shift 2
# Another distribution's mirror does not have Debian's packages, and its libraries may not fit them.
grep -qsx ID=debian /etc/os-release || { echo "only Debian can unpack $*" >&2; exit 1; }
mkdir -p "$directory/$suite"/{lists/partial,cache/archives/partial,parts} "$directory/unpacked"
cd "$directory/$suite"
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Created-By: Packages' | grep -E '/debian/?$' | sed -n 1p)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" > sources.list
apt=(apt-get -q
    -o Dir::Etc::sourcelist="$PWD/sources.list" -o Dir::Etc::sourceparts="$PWD/parts"
    -o Dir::State="$PWD" -o Dir::State::lists="$PWD/lists" -o Dir::State::status=/var/lib/dpkg/status
    -o Dir::Cache="$PWD/cache" -o Debug::NoLocking=1)
"${apt[@]}" update >&2
packages=$*
if [ -n "${WITH_DEPENDENCIES:-}" ]; then
    packages=$("${apt[@]}" --simulate install --no-install-recommends "$@" | awk '/^Inst / { print $2 }')
fi
cd cache
# Name the suite, because the machine may have a later version that this suite does not offer.
"${apt[@]}" download $(printf "%s/$suite " $packages) >&2
for package in $packages; do
    dpkg-deb -x "${package}"_*.deb "$directory/unpacked"
done
