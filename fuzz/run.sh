#!/bin/sh
# Fuzzes each target for so many seconds, and adds the inputs that reach new code to its corpus.
#
#     fuzz/run.sh SECONDS [TARGET ...]
set -eu
cd "$(dirname "$0")/.."
seconds=$1
shift
[ $# -gt 0 ] || set -- $(ls fuzz/corpus)

mkdir -p build/fuzz
echo "building the fuzzers: some minutes the first time" >&2
RUSTC_WORKSPACE_WRAPPER=$PWD/fuzz/instrument.sh cargo test --workspace --exclude tierkeep-python \
    --profile optimized \
    --test libfuzzer --features tierkeep-fuzz/libfuzzer --no-run --message-format json-render-diagnostics \
    >build/fuzz/built.json
fuzzer=$(sed -n 's/.*"executable":"\([^"]*libfuzzer-[^"]*\)".*/\1/p' build/fuzz/built.json)

failed=0
for target; do
    export TIERKEEP_FUZZ="$target"
    work=build/fuzz/$target
    mkdir -p "$work"
    limits="-timeout=10 -malloc_limit_mb=512 -max_len=16384 -artifact_prefix=$work-"
    if "$fuzzer" $limits -max_total_time="$seconds" "$work" "fuzz/corpus/$target" 2>"$work.log"; then
        "$fuzzer" $limits -merge=1 -use_counters=0 "fuzz/corpus/$target" "$work" 2>"$work-merge.log"
        echo "$target: $(tail -n 1 "$work.log"), no failure"
    else
        echo "$target: FAILED, see $work.log; $(grep -o 'Test unit written to .*' "$work.log")"
        failed=1
    fi
done
exit $failed
