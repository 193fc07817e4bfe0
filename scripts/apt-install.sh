#!/bin/sh
# Installs those of the named Debian packages that are missing, and prints which and why.
#
#     scripts/apt-install.sh "a lab of several nodes" iproute2 iperf3
set -eu
purpose=$1
shift
if ! command -v apt-get >/dev/null; then
    echo "note: $purpose needs what these Debian packages contain: $*" >&2
    exit 0
fi
missing=
for package; do
    dpkg-query --show --showformat '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' ||
        missing="$missing $package"
done
[ -n "$missing" ] || exit 0
if [ "$(id -u)" != 0 ]; then
    echo "error: $purpose needs packages that only root can install" >&2
    echo "hint: sudo apt-get install$missing" >&2
    exit 1
fi
echo "installing with apt-get, for $purpose:$missing" >&2
# shellcheck disable=SC2086 # One word for each package.
install() { DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends $missing >/dev/null; }
install 2>/dev/null || { apt-get update -qq && install; }
