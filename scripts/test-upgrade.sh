#!/usr/bin/env bash
# scripts/test-upgrade.sh FEATURES
# Tests a rolling upgrade from each release to this build, which takes over the members' data. RELEASES
# selects other commits to start from. With RELEASES=next, it tests an upgrade from this build to one with a
# raised format version.
set -euo pipefail

cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo} features=$1

member_tests() { # SOURCES TARGET FEATURES …: builds tests/member, which can run members, and prints its path
    "$cargo" test --locked --features "$3" --test member --no-run --message-format=json \
        --manifest-path "$1/Cargo.toml" --target-dir "$2" "${@:4}" \
        | sed -n 's/.*"name":"member".*"executable":"\([^"]*\)".*/\1/p'
}

if [ "${RELEASES:-}" = next ]; then
    before=$(member_tests . target "$features")
    echo "from this build to one whose version is raised"
    COTERIE_BUILD_BEFORE=$before exec "$cargo" test --quiet --locked --features "$features,raised-version" \
        --test member --test rust -- --include-ignored upgrade:: releases::
fi
for release in ${RELEASES:-f3df5b3 e267bc4 8ebf0b9 924b318 47cbea8 24f4c13}; do
    git rev-parse --quiet --verify "$release^{commit}" > /dev/null ||
        { echo "this clone lacks the release $release. Type: git fetch --unshallow" >&2; exit 1; }
    # Each release has a target directory of its own, because cargo mistakes sources of the same name and
    # version for each other. Members are fast enough without optimization, which halves the build time.
    sources=target/tags/$release
    rm -rf "$sources"
    mkdir -p "$sources"
    git archive "$release" | tar -x -C "$sources"
    # Before 0.5.0, members were an optional feature of a single crate.
    member=$(sed -n 's/^\(member\) = .*/\1/p' "$sources/Cargo.toml")
    before=$(CARGO_PROFILE_TEST_OPT_LEVEL=0 member_tests "$sources" "target/tags/target-$release" "$member" \
        --config 'profile.dev.package."*".opt-level=0')
    echo "from $release to this build"
    COTERIE_BUILD_BEFORE=$before "$cargo" test --quiet --locked --features "$features" --test member -- \
        --include-ignored upgrade:: releases::
done
