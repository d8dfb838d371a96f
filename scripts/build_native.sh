#!/usr/bin/env bash
# Build the C++ extensions for an environment's Python, and install them into the checkout.
#
#   scripts/build_native.sh VENV TOOLS_VENV       TOOLS_VENV has CMake, Ninja and nanobind
#
# If the two differ, TOOLS_VENV must have been built, and only the bindings are compiled again.
#
# The build tree is inside VENV, because it is specific to that interpreter and should be deleted with it.
set -euo pipefail

venv=$(realpath "$1")
tools=$(realpath "$2")/bin
cores_from=$(realpath "$2")/native
[ "$cores_from" != "$venv/native" ] || cores_from=''
cd "$(dirname "$0")/.."

"$tools/cmake" -S . -B "$venv/native" -G Ninja --log-level=WARNING -DCMAKE_BUILD_TYPE=Release \
  -DCMAKE_CXX_COMPILER="${CXX:-g++}" -DCMAKE_MAKE_PROGRAM="$tools/ninja" -DPython_EXECUTABLE="$venv/bin/python" \
  -Dnanobind_DIR="$("$tools/python" -m nanobind --cmake_dir)" -DP2PKV_CORES_FROM="$cores_from" >/dev/null
MAKEFLAGS='' "$tools/cmake" --build "$venv/native" |
  sed -u -E 's|^\[([0-9]+0)/([0-9]+)\] .*|setup: built \1 of \2 files|; /^\[[0-9]+\/[0-9]+\] |^ninja: /d'
"$tools/cmake" --install "$venv/native" --prefix . >/dev/null
