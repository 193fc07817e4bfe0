#!/bin/sh
# Makes a virtual environment, unless it is there. One whose creation was interrupted has no pip.
#
#     scripts/make-venv.sh FOLDER [PYTHON]
set -eu
folder=$1
shift
if [ -x "$folder/bin/python" ] && [ -x "$folder/bin/pip" ]; then
    exit 0
fi
python=$("$(dirname "$0")/find-python.sh" "$@")
echo "making $folder with $("$python" --version)" >&2
"$python" -m venv "$folder"
