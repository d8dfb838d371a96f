#!/usr/bin/env bash
# Create a virtual environment with the Python that prerequisites.sh selects. Usage: scripts/make_venv.sh DIRECTORY
set -euo pipefail

python=$("$(dirname "$0")/prerequisites.sh")
# An environment cannot change its Python, so replace the checkout's own. Any other directory may hold the user's files.
options=()
if [[ $(realpath -m "$1") == "$(realpath "$(dirname "$0")/..")"/.venv* ]]; then
  options=(--clear)
fi
echo "setup: creating $1 with $("$python" --version)"
"$python" -m venv "${options[@]}" "$1"
