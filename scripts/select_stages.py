"""Print the stages of .ci/run that a change needs, and write the reasons to standard error.

    python3 scripts/select_stages.py [BASE]

The change is the difference between the working tree and its merge base with BASE. If the script cannot tell what
changed, it prints every stage. It runs before anything is installed, so it uses only the standard library.
"""

from __future__ import annotations

import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parent.parent

ALWAYS: Final = "tools setup servers nixl lint types import-cost docs collect test optional"
ENGINES: Final = "connectors engines standin e2e"
EVERYTHING: Final = f"helm benchmarks {ENGINES}"
INSTALLATIONS: Final = {
    "smoke": "vllm vllm-newest",
    "connectors": "vllm more-engines",
    "engines": "vllm more-engines",
    "standin": "vllm more-engines cuda-libs",
    "e2e": "vllm more-engines",
}


class Row(NamedTuple):
    """Path patterns, in which ``*`` also matches ``/``, and the stages that they add to ``ALWAYS``."""

    patterns: str
    stages: str


# The first row that matches a path decides.
ROWS: Final = (
    # The build and CI.
    Row(".ci/* .github/* .python-version .gitattributes .gitignore Makefile CMakeLists.txt", EVERYTHING),
    Row("pyproject.toml requirements/* third_party/*", EVERYTHING),
    Row("scripts/write_*.py", "benchmarks"),
    Row("scripts/*", EVERYTHING),
    # The package. Its last row has the code that the agent and the engines share.
    Row("p2pkv/agent/engine/* p2pkv/agent/hbm/*", "benchmarks connectors smoke"),
    Row("p2pkv/agent/* p2pkv/fetch/* p2pkv/gossip/* p2pkv/keeper/* p2pkv/monitor/* p2pkv/web/*", "benchmarks smoke"),
    Row("p2pkv/config/*", "helm smoke"),
    Row("p2pkv/plan/*", "helm"),
    Row("p2pkv/scheduler/* p2pkv/cli/*", "benchmarks e2e"),
    Row("p2pkv/connectors/*", f"benchmarks {ENGINES}"),
    Row("p2pkv/*", EVERYTHING),
    Row("benchmarks/src/*/replicas/* benchmarks/src/*/demo/* benchmarks/src/*/cli/demo.py", f"benchmarks {ENGINES}"),
    Row("benchmarks/* tests/benchmarks/*", "benchmarks"),
    Row("helm/* images/* tests/helm/*", "helm"),
    # The tests. No file imports a test file, but the support modules in the last row serve several suites.
    Row("tests/e2e/*", "e2e"),
    Row("tests/cuda/* tests/gpu/*", "connectors standin"),
    Row("tests/vllm/* tests/conformance/* tests/models/* tests/unit/connectors/*", ENGINES),
    Row("tests/unit/agent/* tests/*/test_*.py", ""),
    Row("tests/*", EVERYTHING),
    # The documentation. Some suites run the commands on these pages.
    Row("examples/*", "helm connectors"),
    Row("README.md docs/client.md", "e2e"),
    Row("docs/kubernetes.md docs/security.md docs/gateways.md docs/guide/planning.md", "helm"),
    Row("docs/choosing-a-connector.md", "connectors"),
    Row("docs/sglang*.md docs/other-engines.md", "engines"),
    Row("docs/* *.md mkdocs.yml LICENSE NOTICE .editorconfig .pre-commit-config.yaml", ""),
)


def row_of(path: str) -> Row | None:
    """Return the first row that matches a path."""
    for row in ROWS:
        if any(fnmatchcase(path, pattern) for pattern in row.patterns.split()):
            return row
    return None


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout


def changed_paths(base: str) -> list[str]:
    """Return the changed and the untracked paths. A renamed file counts under both names."""
    merge_base = git("merge-base", base, "HEAD").strip()
    changed = git("diff", "--name-only", "--no-renames", "-z", merge_base, "--")
    untracked = git("ls-files", "--others", "--exclude-standard", "-z")
    return [path for path in (changed + untracked).split("\0") if path]


def reasons_for_paths(paths: list[str]) -> dict[str, str]:
    """Return the stages that these paths add to ``ALWAYS``, each with its first reason."""
    reasons: dict[str, str] = {}
    for path in paths:
        row = row_of(path)
        if row is None:
            return dict.fromkeys(EVERYTHING.split(), f"no row of the table matches {path}")
        for stage in row.stages.split():
            reasons.setdefault(stage, f"{path} changed")
    if "e2e" in reasons:
        reasons.pop("smoke", None)  # it is a part of e2e
    return reasons


def reasons_since(base: str) -> dict[str, str]:
    """Return the stages that the changes since ``base`` add to ``ALWAYS``, each with its first reason."""
    try:
        paths = changed_paths(base)
    except (OSError, subprocess.CalledProcessError):
        return dict.fromkeys(EVERYTHING.split(), f"git cannot compare with {base!r}")
    if not paths:
        return dict.fromkeys(EVERYTHING.split(), f"nothing differs from {base}")
    return reasons_for_paths(paths)


def main() -> None:
    base = sys.argv[1] if len(sys.argv) > 1 else "origin/main"
    reasons = reasons_since(base)
    for stage in list(reasons):
        for installation in INSTALLATIONS.get(stage, "").split():
            reasons.setdefault(installation, f"{stage} needs it")
    print(f"always: {ALWAYS}", file=sys.stderr)
    for stage, reason in reasons.items():
        print(f"{stage}: {reason}", file=sys.stderr)
    left_out = [stage for stage in EVERYTHING.split() if stage not in reasons]
    print(f"left out: {' '.join(left_out) or 'nothing'}", file=sys.stderr)
    print(ALWAYS, *reasons)


if __name__ == "__main__":
    main()
