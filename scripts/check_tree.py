"""Reject files that depend on the machine they were written on. Run by `make lint` and by the pre-commit hook.

A clone must build wherever pip is configured to find packages, so no file may name an index, a link page or a path
outside the repository. `make test` must pass on a busy machine, so its tests may not assert a maximum duration.

Also reject import cycles in fetch/, including those under ``TYPE_CHECKING``, which the import contracts ignore, and
imports of test files, which tie unrelated tests together and can make pytest load a module twice.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from itertools import pairwise, product
from pathlib import Path

import grimp

ROOT = Path(__file__).resolve().parent.parent
SKIPPED = ("third_party/", "LICENSE")
SIZE_MAX_BYTES = 2 << 20

MACHINE_PATH = re.compile(r"(?<![\w.$}~-])/(?:work|home/\w+|root|Users/\w+)/\w+")
PACKAGE_SOURCE = re.compile(r"^\s*(?:--(?:index-url|extra-index-url|find-links|trusted-host)|-i\s|-f\s)", re.MULTILINE)
REMOTE_IN_REQUIREMENTS = re.compile(r"https?://|file://")
CLOCK = re.compile(r"(time\.(monotonic|perf_counter)(_ns)?|\w*loop\.time)\(\)")
MAY_MEASURE = {"conformance", "cuda", "e2e", "helm", "models", "netns", "rdma", "scale", "sim", "soak", "vllm"}
"""Directories of tests/ that `make test` does not run."""


def tracked_files() -> list[Path]:
    """Return the files that git tracks or would track. Without git, return all files except build outputs."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"],
        cwd=ROOT,
        capture_output=True,
        check=False,
    )
    if listed.returncode == 0:
        names = [name for name in listed.stdout.decode().split("\0") if name]
    else:
        hidden = re.compile(r"(^|/)(\.venv|\.git/|build/|site/|results/|__pycache__|\.\w+_cache/|\.hypothesis/)")
        names = [str(path.relative_to(ROOT)) for path in ROOT.rglob("*") if path.is_file()]
        names = [name for name in names if not hidden.search(name)]
    return [ROOT / name for name in sorted(names) if not name.startswith(SKIPPED)]


def duration_limits(source: str) -> list[int]:
    """Return the lines that assert an upper bound on elapsed time, directly or through a variable."""

    def is_difference(node: ast.expr) -> bool:
        return isinstance(node, ast.BinOp) and isinstance(node.op, ast.Sub) and bool(CLOCK.match(ast.unparse(node)))

    nodes = list(ast.walk(ast.parse(source)))
    assignments = (node for node in nodes if isinstance(node, ast.Assign) and is_difference(node.value))
    durations = {ast.unparse(target) for node in assignments for target in node.targets}
    asserted = (part for node in nodes if isinstance(node, ast.Assert) for part in ast.walk(node.test))
    lines = set()
    for compare in (part for part in asserted if isinstance(part, ast.Compare)):
        for operator, (left, right) in zip(compare.ops, pairwise([compare.left, *compare.comparators]), strict=True):
            smaller = {ast.Lt: left, ast.LtE: left, ast.Gt: right, ast.GtE: right}.get(type(operator))
            if smaller is not None and (is_difference(smaller) or ast.unparse(smaller) in durations):
                lines.add(compare.lineno)
    return sorted(lines)


def imported_test_files(path: Path, root: Path) -> list[tuple[int, Path]]:
    """Return the line and the target of each import in ``path`` that names a ``test_*.py`` file under ``root``."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        directories = [root, path.parent]  # a script can also import the files beside it
        if isinstance(node, ast.Import):
            modules = [alias.name.split(".") for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            parent = node.module.split(".") if node.module else []
            modules = [parent, *([*parent, alias.name] for alias in node.names)]
            if node.level:
                directories = [path.parents[node.level - 1]]
        else:
            continue
        for directory, parts in product(directories, modules):
            if parts and parts[-1].startswith("test_"):
                target = directory.joinpath(*parts).with_suffix(".py")
                if target.is_file():
                    found.add((node.lineno, target.relative_to(root)))
    return sorted(found)


def find_problems(path: Path) -> list[str]:
    """Return the problems in one file, formatted as ``path:line: message``."""
    name = path.relative_to(ROOT)
    if not path.is_file():
        return []
    if path.stat().st_size > SIZE_MAX_BYTES:
        return [f"{name}: larger than {SIZE_MAX_BYTES >> 20} MiB"]
    try:
        text = path.read_text(encoding="utf-8")
    except UnicodeDecodeError:
        return []
    found = []
    patterns = [(MACHINE_PATH, "a machine-specific path")]
    if name.parts[0] == "requirements":
        patterns += [(PACKAGE_SOURCE, "a package source"), (REMOTE_IN_REQUIREMENTS, "a URL")]
    for pattern, what in patterns:
        for match in pattern.finditer(text):
            line = text.count("\n", 0, match.start()) + 1
            found.append(f"{name}:{line}: {what}: {match[0].strip()!r}")
    if name.suffix == ".py" and name.parts[0] == "tests" and name.parts[1] not in MAY_MEASURE:
        hint = "assert an event instead (CONTRIBUTING.md, Timing in tests)"
        found += [f"{name}:{line}: an upper bound on elapsed time: {hint}" for line in duration_limits(text)]
    if name.suffix == ".py":
        hint = "move the shared code into a support module (CONTRIBUTING.md, Tests)"
        for line, target in imported_test_files(path, ROOT):
            found.append(f"{name}:{line}: an import of the test file {target}: {hint}")
    return found


def import_cycles(package: str) -> list[str]:
    """Return the import cycles through the modules of a package, counting imports that only type checkers run."""
    graph = grimp.build_graph(package.partition(".")[0], cache_dir=None)
    return [
        f"import cycle: {' -> '.join((module, *chain))}"
        for module in sorted({package, *graph.find_descendants(package)})
        for imported in sorted(graph.find_modules_directly_imported_by(module) - {module})
        if (chain := graph.find_shortest_chain(imported, module))
    ]


def main() -> int:
    """Print the problems in all files, and return 1 if there are any."""
    found = [line for path in tracked_files() for line in find_problems(path)] + import_cycles("p2pkv.fetch")
    for line in found:
        print(line, file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
