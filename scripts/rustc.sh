#!/bin/sh
# cargo's RUSTC_WORKSPACE_WRAPPER for the demo and the tests. It lints this project's crates while it compiles them,
# and optimises them a little.
case " $* " in
*" --crate-name tierkeep "*" --test "*)
    # In the core's unit tests, the standard library checks the calls of unsafe code. cargo has no profile for them.
    set -- "$@" -C debug-assertions=on
    ;;
*" --crate-name tierkeep "*)
    # The other tests have no debug assertions, which would be too slow.
    set -- "$@" --cfg check_invariants
    ;;
esac
# The demo needs no clippy, and another version than the pinned one has other lints and unstable flags.
pinned=$(sed -n 's/^channel = "1\.\([0-9]*\).*/\1/p' "$(dirname "$0")/../rust-toolchain.toml")
case $(clippy-driver --version 2>/dev/null) in
"clippy 0.1.$pinned"*) ;;
*) exec "$@" ;;
esac

# Unoptimised code spends most of its time calling tiny functions. Inlining only those halves the CPU time of the
# tests, at a fraction of the compile time of opt-level 1. For the tests' own code, it costs more than it saves.
case " $* " in
*" --test "* | *" opt-level="* | *" debuginfo=2 "*) ;;
*)
    export RUSTC_BOOTSTRAP=1
    set -- "$@" -Zinline-mir -Zmir-opt-level=2 \
        -C "passes=function(sroa,simplifycfg) cgscc(inline,function(sroa,early-cse,simplifycfg))" \
        -C llvm-args=-inline-threshold=60 -C llvm-args=-inlinehint-threshold=150
    # LLVM inlines only within a unit, but a rebuild after an edit needs many small ones.
    case " $* " in
    *" incremental="* | *" codegen-units="*) ;;
    *) set -- "$@" -C codegen-units=1 ;;
    esac
    ;;
esac
exec clippy-driver "$@"
