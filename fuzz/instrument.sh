#!/bin/sh
# cargo's RUSTC_WORKSPACE_WRAPPER: compiles this project's crates with AddressSanitizer and with the
# counters that guide libFuzzer. The libraries stay as the other tests have built them.
case " $* " in
*" --crate-name build_script_"* | *" -vV "* | *" --print"*) exec "$@" ;;
esac
RUSTC_BOOTSTRAP=1 exec "$@" --cfg sanitizer -Zsanitizer=address -Cunsafe-allow-abi-mismatch=sanitizer \
    -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares
