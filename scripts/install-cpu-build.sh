#!/bin/sh
# Installs the CPU build of a PyTorch package, which needs no gigabytes of CUDA libraries. It installs nothing
# on a machine with an NVIDIA GPU, or if PyTorch's index does not answer: PyPI's build is then the right one.
# TORCH_INDEX names another index, or none if it is empty.
#
#     scripts/install-cpu-build.sh .venv --python .venv torch
set -eu
venv=$1
shift
default=https://download.pytorch.org/whl/cpu
if [ -e /dev/nvidiactl ] || command -v nvidia-smi >/dev/null; then
    default=
fi
index=${TORCH_INDEX-$default}
[ -n "$index" ] || exit 0
# The time limits are for silence, and not for the download.
export UV_DEFAULT_INDEX="$index" UV_HTTP_RETRIES=1 UV_HTTP_CONNECT_TIMEOUT=5 UV_HTTP_TIMEOUT=10
if ! errors=$("$(dirname "$0")/uv.sh" "$venv" pip install --quiet --no-deps "$@" 2>&1); then
    echo "got no CPU build from $index: using PyPI's, with 4 GB of CUDA libraries" >&2
    echo "$errors" | tail -n 1 >&2
fi
