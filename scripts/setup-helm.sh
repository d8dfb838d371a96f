#!/usr/bin/env bash
# Install the dependencies of `make helm-test`: the Kubernetes schemas and, if micromamba is available, any of helm, kubectl,
# kube-apiserver and etcd that are not on PATH (from conda-forge). Usage: scripts/setup-helm.sh DIRECTORY
set -euo pipefail

directory=$1
scripts/make_venv.sh "$directory"
"$directory/bin/python" -m pip install --quiet --no-deps --only-binary :all: -r requirements/helm.txt

packages=()
command -v helm >/dev/null || packages+=("kubernetes-helm>=3.18")
command -v kubectl >/dev/null || packages+=(kubernetes-client)
command -v kube-apiserver >/dev/null || packages+=(kubernetes-server)
command -v etcd >/dev/null || packages+=(etcd)
[ "${#packages[@]}" -gt 0 ] || exit 0
if ! command -v micromamba >/dev/null; then
  echo "warning: ${packages[*]} not found and micromamba is not available to install them; their tests will be skipped" >&2
  exit 0
fi
echo "setup: installing ${packages[*]}"
micromamba create --yes --quiet --prefix "$directory/programs" --channel conda-forge "${packages[@]}" >"$directory/programs.log" 2>&1 \
  || { tail -n 20 "$directory/programs.log"; exit 1; } >&2
