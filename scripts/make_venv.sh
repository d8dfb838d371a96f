#!/usr/bin/env bash
# Create a virtual environment with the Python that prerequisites.sh selects. Usage: scripts/make_venv.sh DIRECTORY
set -euo pipefail

python=$("$(dirname "$0")/prerequisites.sh")
echo "setup: creating $1 with $("$python" --version)"
"$python" -m venv --clear "$1"
