#!/bin/sh
# Prints the Python that makes the virtual environments: the given one, or else the first suitable one.
#
#     scripts/find-python.sh [PYTHON]
set -eu
[ $# -gt 0 ] || set -- python3 python3.14 python3.13 python3.12 python3.11 python3.15 python
problem="found no Python 3.11 or newer among: $*"
remedy="install one, or name it, as in \`make demo PYTHON=/opt/python3.12/bin/python3\`"
for python; do
    "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || continue
    if "$python" -c 'import ensurepip, venv' 2>/dev/null; then
        echo "$python"
        exit 0
    fi
    problem="$python cannot make virtual environments"
    remedy="on Debian and Ubuntu, run \`apt-get install $(basename "$python")-venv\`"
done
printf 'error: %s\nhint: %s\n' "$problem" "$remedy" >&2
exit 1
