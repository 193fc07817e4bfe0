#!/bin/sh
# Makes a virtual environment if it is missing, with the first Python that is 3.11 or newer.
#
#     scripts/make-venv.sh FOLDER [PREFERRED PYTHON]
set -eu
folder=$1
shift
[ ! -x "$folder/bin/python" ] || exit 0
for python in "$@" python3 python3.14 python3.13 python3.12 python3.11; do
    "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || continue
    echo "making $folder with $("$python" --version)" >&2
    "$python" -m venv "$folder" && exit 0
    echo "error: $python could not make $folder" >&2
    echo "hint: on Debian and Ubuntu, install python3-venv" >&2
    rm -rf "$folder"
    exit 1
done
echo "error: found no Python 3.11 or newer" >&2
echo "hint: name one, as in \`make setup PYTHON=/opt/python3.12/bin/python3\`" >&2
exit 1
