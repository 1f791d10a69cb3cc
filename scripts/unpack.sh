#!/usr/bin/env bash
# scripts/unpack.sh DIRECTORY SUITE PACKAGE…: unpacks packages of a Debian release into DIRECTORY/unpacked, without
# their dependencies. The system does not change: apt keeps its lists for this below DIRECTORY.
set -euo pipefail
directory=$(realpath -m "${1:?usage: scripts/unpack.sh DIRECTORY SUITE PACKAGE…}") suite=$2
shift 2
command -v apt-get > /dev/null || { echo "no apt-get to get $* with" >&2; exit 1; }
mkdir -p "$directory/$suite"/{lists/partial,cache/archives/partial,parts} "$directory/unpacked"
cd "$directory/$suite"
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep -v security | head -n 1)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" > sources.list
: > status
apt=(apt-get -q
    -o Dir::Etc::sourcelist="$PWD/sources.list" -o Dir::Etc::sourceparts="$PWD/parts"
    -o Dir::State="$PWD" -o Dir::State::lists="$PWD/lists" -o Dir::State::status="$PWD/status"
    -o Dir::Cache="$PWD/cache" -o Debug::NoLocking=1)
"${apt[@]}" update >&2
(cd cache && "${apt[@]}" download "$@" >&2)
for package in "$@"; do
    dpkg-deb -x "cache/${package}"_*.deb "$directory/unpacked"
done
