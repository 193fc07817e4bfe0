#!/bin/sh
# Names everything that this machine lacks for `make demo` or `make test`, before anything is fetched or built.
#
#     scripts/prerequisites.sh build|demo|test VENV [PYTHON]
set -u
goal=$1
venv=$2
shift 2
code=0

lacks() {
    printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
    code=1
}

free_mb() { df -Pm "$1" | awk 'NR == 2 { print $4 }'; }

check_python() {
    if [ ! -L "$venv/bin/python" ] && [ ! -e "$venv/bin/python" ]; then
        "$(dirname "$0")/find-python.sh" "$@" >/dev/null || code=1
    elif ! "$venv/bin/python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
        lacks "the Python of $venv is gone, or older than 3.11" "remove $venv, and run make again"
    elif [ $# -gt 0 ] && ! command -v "$1" >/dev/null; then
        echo "warning: found no $1, so $venv keeps its Python" >&2
    elif [ $# -gt 0 ] && [ "$("$1" --version)" != "$("$venv/bin/python" --version)" ]; then
        echo "warning: $venv keeps its $("$venv/bin/python" --version); remove it to use $1" >&2
    fi
}

check_rust() {
    wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    if ! command -v cargo >/dev/null; then
        lacks "Rust is not installed, or cargo is not on the PATH" \
            "install it from https://rustup.rs, which needs no root, and run \`. ~/.cargo/env\`"
        return
    fi
    # rustup installs the toolchain of rust-toolchain.toml here, and shows its progress.
    found=$(cargo --version | cut -d ' ' -f 2)
    if [ "$(printf '%s\n' "$wanted" "$found" | sort -V | head -n 1)" != "$wanted" ]; then
        lacks "tierkeep needs Rust $wanted, and this machine has ${found:-no toolchain}" \
            "run \`rustup toolchain install\` in this folder; rustup is at https://rustup.rs"
        return
    fi
    [ "$goal" = test ] || return
    pinned=$(sed -n 's/^channel = "1\.\([0-9]*\).*/\1/p' rust-toolchain.toml)
    if ! clippy=$(clippy-driver --version 2>/dev/null); then
        lacks "clippy is missing" "run \`rustup component add clippy\`"
    elif [ "${clippy#"clippy 0.1.$pinned"}" = "$clippy" ]; then
        echo "warning: the Rust code is not linted, because that needs the clippy of Rust 1.$pinned; use rustup" >&2
    fi
    rustfmt --version >/dev/null 2>&1 || lacks "rustfmt is missing" "run \`rustup component add rustfmt\`"
}

check_compiler() {
    # shellcheck disable=SC2086 # CC may have arguments.
    printf '#include <stdio.h>\nint main(void) { return 0; }\n' | ${CC:-cc} -x c -o /dev/null - 2>/dev/null ||
        lacks "found no working C compiler as ${CC:-cc}" \
            "run \`apt-get install build-essential\` or \`dnf install gcc\`"
}

check_space() {
    if [ ! -w /dev/shm ] || [ "$(free_mb /dev/shm)" -lt 48 ]; then
        lacks "the RAM tier needs a writable /dev/shm with 48 MB free" \
            "remove what ended programs have left there, or start the container with --shm-size=1g"
    fi
    # How much is needed depends on PyTorch's build and on what is cached, so this only warns.
    if [ ! -e "$venv/.base-done" ] && [ "$(free_mb .)" -lt 12000 ]; then
        echo "warning: this folder has $(free_mb .) MB free, and PyTorch and the build may need 12 GB" >&2
    fi
}

if [ "$(uname -s)" != Linux ]; then
    lacks "tierkeep runs only on Linux, and this is $(uname -s)" "use a container, a virtual machine or WSL 2"
    exit 1
fi
check_python "$@"
check_rust
check_compiler
[ "$goal" = build ] || check_space
exit $code
