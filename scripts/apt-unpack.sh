#!/bin/sh
# Puts the programs of Debian packages into a folder. Installing the packages would start their servers.
#
#     scripts/apt-unpack.sh .venv/bin prometheus
set -eu
folder=$(realpath "$1")
shift
echo "unpacking Debian packages into $folder: $*" >&2
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
download() { apt-get download -qq -o APT::Sandbox::User=root "$@"; }
download "$@" 2>/dev/null || { apt-get update -qq && download "$@"; }
for package in ./*.deb; do
    dpkg-deb --extract "$package" .
done
find . -type f -path '*bin/*' -exec mv --target-directory "$folder" {} +
