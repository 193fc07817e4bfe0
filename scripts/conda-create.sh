#!/bin/sh
# Installs packages from conda-forge into a new environment.
#
#     scripts/conda-create.sh .venv/stores minio-server rclone
set -eu
folder=$1
shift
for conda in micromamba mamba conda; do
    command -v $conda >/dev/null || continue
    echo "installing with $conda from conda-forge into $folder: $*" >&2
    $conda create --yes --quiet --prefix "$(realpath -ms "$folder")" --override-channels \
        --channel conda-forge "$@" >/dev/null
    exit 0
done
echo "error: micromamba, mamba or conda is needed to install $*" >&2
exit 1
