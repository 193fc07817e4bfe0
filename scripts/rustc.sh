#!/bin/sh
# cargo's RUSTC_WORKSPACE_WRAPPER for the demo and the tests. It lints this project's crates while it compiles them.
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
# The demo needs no clippy, and another version than the pinned one has other lints.
pinned=$(sed -n 's/^channel = "1\.\([0-9]*\).*/\1/p' "$(dirname "$0")/../rust-toolchain.toml")
case $(clippy-driver --version 2>/dev/null) in
"clippy 0.1.$pinned"*) exec clippy-driver "$@" ;;
*) exec "$@" ;;
esac
