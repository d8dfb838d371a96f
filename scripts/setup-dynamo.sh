#!/bin/sh
# Install NVIDIA Dynamo and its vLLM into a directory, as an overlay for the CPU environment of vLLM.
#
#   scripts/setup-dynamo.sh DIRECTORY VLLM_PYTHON
set -eu

DIRECTORY=$(realpath -m -- "$1")
PYTHON=$2
VERSION=$("$PYTHON" -c 'import sysconfig; print(sysconfig.get_python_version())')
PACKAGES=$DIRECTORY/lib/python$VERSION/site-packages

command -v micromamba >/dev/null || { echo "error: the Dynamo tests need micromamba, to install torchvision" >&2; exit 1; }
rm -rf "$DIRECTORY"
# Dynamo's workers import torchvision, whose wheel on PyPI loads only beside the CUDA build of torch.
micromamba create --quiet --yes --prefix "$DIRECTORY" --channel conda-forge --override-channels --no-deps \
    "torchvision=0.28.0=cpu_py$(echo "$VERSION" | tr -d .)_*" libstdcxx=16.2.0
"$PYTHON" -m pip install --quiet --no-deps --no-compile --only-binary :all: --target "$PACKAGES" \
    -r "$(dirname -- "$0")/../requirements/dynamo.txt"
ln -s "lib/python$VERSION/site-packages" "$DIRECTORY/packages"
