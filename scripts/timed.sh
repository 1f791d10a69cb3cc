#!/usr/bin/env bash
# Makes the targets one after the other, stops at the first failure, and prints how long each target took
# and how many tests have passed.
# With KEEP_GOING=yes, it makes all targets, and fails at the end.
# `wheel&` starts the target `wheel` in the background; a later `wheel` waits until it has ended.
#
#     scripts/timed.sh TITLE TARGET...
set -uo pipefail

title=$1; shift
keep_going=${KEEP_GOING:-}
unset KEEP_GOING # it does not apply to the parts of a target
summary= status=0
beside=() # the background targets, by process id
started=$(date +%s)
output=$(mktemp)
run() { "${MAKE:-make}" --no-print-directory "$1" | tee -a "$output"; }
trap 'rm "$output"; for process in "${!beside[@]}"; do kill -- "-$process" 2> /dev/null; done' EXIT
finish() {
    for process in "${!beside[@]}"; do
        if [ "${beside[process]}" = "$1" ]; then
            wait "$process"
            local ended=$?
            unset "beside[process]"
            return "$ended"
        fi
    done
    run "$1"
}
for target in "$@"; do
    before=$(date +%s)
    if [ "$target" != "${target%&}" ]; then
        printf '\n== %s, beside what follows\n' "${target%&}"
        set -m # a separate process group, so that the trap can kill all of it
        run "${target%&}" & beside[$!]=${target%&}
        set +m
        continue
    fi
    printf '\n== %s\n' "$target"
    finish "$target"
    ended=$?
    summary+=" · $target $(($(date +%s) - before)) s"
    [ "$ended" != 0 ] || continue
    status=$ended
    summary+=" (FAILED)"
    [ -n "$keep_going" ] || break
done
printf '\nmake %s: %d s in all%s\n' "$title" $(($(date +%s) - started)) "$summary"
# Add up the summary lines of cargo and pytest.
awk -v title="$title" '/^test result: / || /^[= ]*[0-9]+ (passed|failed|skipped|error).* in [0-9.]+s/ {
    for (i = 2; i <= NF; i++) { word = $i; sub(/s?[,;]?$/, "", word); count[word] += $(i - 1) }
    ran = 1
}
END { if (ran) printf "%s: %d passed, %d failed, %d skipped\n", title, count["passed"], count["failed"] + count["error"], count["skipped"] }' "$output"
exit "$status"
