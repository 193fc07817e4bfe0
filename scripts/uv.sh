#!/bin/sh
# Runs the uv of a virtual environment. uv does not read pip's settings, so it is given pip's index.
#
#     scripts/uv.sh .venv pip install numpy
set -eu
bin=$1/bin
shift
pip_index() { "$bin/python" -m pip config get global.index-url 2>/dev/null || echo https://pypi.org/simple; }
UV_SYSTEM_CERTS=1 UV_DEFAULT_INDEX=${UV_DEFAULT_INDEX:-${PIP_INDEX_URL:-$(pip_index)}} exec "$bin/uv" "$@"
