#!/bin/sh
# Run tests/vllm, plus PYTEST_ARGS, against the Python sources of one vLLM version. The tests often wait, so two run at once.
#
#   scripts/test-vllm-version.sh VERSION
#
# VLLM_PYTHON is an interpreter with vLLM's dependencies (scripts/setup-vllm.sh). VLLM_SOURCES is the output directory
# of scripts/vllm_sources.py. The script fails if the version cannot be fetched or imported.
set -u
cd "$(dirname "$0")/.."
version=$1
sources=${VLLM_SOURCES:-.vllm-sources}

if [ ! -d "$sources/$version" ] && ! "${PYTHON:-python3}" scripts/vllm_sources.py --into "$sources" "$version"; then
    echo "error: vLLM $version could not be fetched, so it was not tested" >&2
    exit 1
fi
# Several instances run concurrently, so each prints its output in one piece and has its own temporary directory. With a shared
# one, two pytest runs that finish together would both try to remove the oldest entry, and one would fail.
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export TEST_VLLM_VERSION="$version" # checked by tests/vllm/conftest.py
report=$(PYTHONPATH=$sources/$version "${VLLM_PYTHON:-.venv-vllm/bin/python}" -m pytest --basetemp "$scratch/pytest" \
    -n 2 --dist loadfile ${PYTEST_ARGS:-} tests/vllm 2>&1)
code=$?
printf '==== vLLM %s\n%s\n' "$version" "$report"
exit "$code"
