#!/usr/bin/env bash
# Check for everything that only root can install, and print the path of the Python that setup uses.
#
#   scripts/prerequisites.sh [--vllm]       --vllm does so for the engines' environment
#
# That Python is $PYTHON, or else the first complete one of `versions` on PATH, or else one that uv installs.
set -euo pipefail

read -r pinned <"$(dirname "$0")/../.python-version"
if [ "${1:-}" = --vllm ]; then
  # The oldest first: the engines' wheels lag behind Python, and SGLang's and AIBrix's tests run here too.
  versions=(3.11 3.12 3.13 3.14)
  supported="3.11 to 3.14"
  from_uv=3.12
else
  versions=("$pinned" 3.13 3.12 3.11 3.15) # NIXL has no wheel for 3.15
  supported="3.11 to 3.15"
  from_uv=$pinned
fi

# Fails unless this Python has one of the versions in its arguments. Prints its path, then the Debian packages that it lacks.
PROBE='
import importlib.util, os, sys, sysconfig
version = "%d.%d" % sys.version_info[:2]
if version not in sys.argv[1:] or sysconfig.get_config_var("Py_GIL_DISABLED"):
    sys.exit(1)
parts = {
    "venv": importlib.util.find_spec("ensurepip"),
    "dev": os.path.exists(sysconfig.get_config_var("INCLUDEPY") + "/Python.h"),
}
print(sys.executable)
print(*("python%s-%s" % (version, part) for part, found in parts.items() if not found))
'
CXX=${CXX:-g++}
missing=()
first_lacks=''

fail() {
  printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
  exit 2
}

# try_python COMMAND VERSION...: select this Python if it has one of the versions, and is complete.
try_python() {
  local report
  mapfile -t report < <("$1" -c "$PROBE" "${@:2}" 2>/dev/null)
  [ "${#report[@]}" -ne 0 ] || return 1
  if [ -n "${report[1]:-}" ]; then
    first_lacks=${first_lacks:-${report[1]}}
    return 1
  fi
  python=${report[0]}
}

choose_python() {
  local version
  if [ -n "${PYTHON:-}" ]; then
    try_python "$PYTHON" "${versions[@]}" && return
  else
    for version in "${versions[@]}"; do
      try_python "python$version" "$version" && return
      # In a checkout, pyenv hides every version but that of .python-version.
      PYENV_VERSION=$version try_python "python$version" "$version" && return
    done
    try_python python3 "${versions[@]}" && return
    if command -v uv >/dev/null; then
      python=$(uv run --no-project --python-preference only-managed --python "$from_uv" python -c 'import sys; print(sys.executable)') && return
    fi
  fi

  if [ -n "$first_lacks" ]; then
    missing+=("$first_lacks")
  elif [ -n "${PYTHON:-}" ]; then
    fail "PYTHON=$PYTHON is not a Python from $supported with the GIL" "Name another one, or leave PYTHON unset."
  elif command -v python3 >/dev/null; then
    fail "this environment needs Python $supported, and python3 is $(python3 --version 2>&1)" \
      "Install uv, with which setup gets one (pipx install uv), or set PYTHON to the path of one."
  else
    missing+=(python3-venv python3-dev)
  fi
}

check_compiler() {
  if ! command -v "${CXX%% *}" >/dev/null; then
    [ "$CXX" = g++ ] || fail "the compiler CXX=$CXX was not found" "Name another one, or leave CXX unset."
    missing+=(g++)
  elif ! $CXX -std=c++20 -E -x c++ - <<<$'#include <span>\n#include <bit>' >/dev/null 2>&1; then
    fail "$CXX cannot compile C++20" "Set CXX to g++ 12, clang++ 15 or a newer version."
  fi
}

has_library() {
  if [ -n "${python:-}" ]; then
    "$python" -c 'import ctypes, sys; ctypes.CDLL(sys.argv[1])' "$1" 2>/dev/null
  else
    [[ $(/sbin/ldconfig -p) == *"$1"* ]]
  fi
}

check_vllm_platform() {
  case $(uname -sm) in
    "Linux x86_64" | "Linux aarch64") ;;
    *) fail "vLLM has wheels only for Linux on x86-64 and aarch64, and this is $(uname -sm)" "make test needs no vLLM." ;;
  esac
}

[ "${1:-}" != --vllm ] || check_vllm_platform
check_compiler
choose_python
[ "${1:-}" != --vllm ] || has_library libnuma.so.1 || missing+=(libnuma1)
[ "${#missing[@]}" -eq 0 ] || fail "setup needs system packages that are not installed" \
  "On Debian or Ubuntu, run:"$'\n'"sudo apt-get update && sudo apt-get install -y ${missing[*]}"
echo "$python"
