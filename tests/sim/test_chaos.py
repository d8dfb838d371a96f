"""Simulates the gossip core under random faults, and checks that removing any safeguard violates an invariant."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.sanitize.once import once

pytestmark = [pytest.mark.deep, pytest.mark.timeout(900)]  # CI runs these at the lowest priority

HERE = Path(__file__).parent
GOSSIP = HERE.parents[1] / "p2pkv" / "gossip"
SOURCES = [
    path
    for path in (*sorted(GOSSIP.glob("core/*.cpp")), *sorted(GOSSIP.glob("simulator/*.cpp")), HERE / "chaos_main.cpp")
    if not path.name.startswith("bind")
]
SEEDS = 1_000
SEEDS_OF_MUTANTS = 3_000

MUTANTS: dict[str, list[tuple[str, str, str]]] = {
    "the set's checksum is ignored": [
        (
            "replica.cpp",
            "if (entries_.checksum(slot_) == checksum) {",
            "if (true) {",
        ),
    ],
    "epochs and instances are ignored": [
        (
            "gossip.hpp",
            "return slot != 0 && members_[slot]->incarnation == incarnation ? slot : 0;",
            "return slot;",
        ),
    ],
    "second-hand failure reports are trusted": [
        (
            "repair.cpp",
            "if (entry.seq > std::max(replica.seq(), replica.announced_seq())) on_hint(now, slot, entry.seq);",
            'if (entry.age_ms > 3000 && !members_[slot]->hidden) hide(now, slot, "reported dead by a peer");',
        ),
    ],
    "STALE is dropped": [
        (
            "hellos.cpp",
            "if (now - renewed_at_ < kRenewIntervalS) return;",
            "return;",
        ),
    ],
    "replayed frames are accepted": [
        (
            "counters.hpp",
            "return next_ - counter <= kFrames && !seen_[counter % kFrames];",
            "return true;",
        ),
    ],
    "relayed deltas are used without the owner's confirmation": [
        (
            "replica.cpp",
            "if (item.direct || seq == announced_seq_) until = seq;",
            "until = seq;",
        ),
        (
            "repair.cpp",
            "} else if (!member.hidden && !member.replica.verified()) {",
            "} else if (false) {",
        ),
    ],
    "a member is admitted without echoing this node's instance": [
        (
            "hellos.cpp",
            "if (hello.echo == incarnation_.instance && !leaving_) {",
            "if (!leaving_) {",
        ),
    ],
    "snapshot checksums are not verified": [
        (
            "replica.cpp",
            "if (whole->sum != whole->checksum || "
            "(whole->seq == announced_seq_ && whole->checksum != announced_checksum_)) {",
            "if (false) {",
        ),
    ],
    "a member becomes visible before its metadata arrives": [
        (
            "members.cpp",
            "return member.hidden && member.has_card && ",
            "return member.hidden && ",
        ),
    ],
    "failure detection does not pause after a local stall": [
        (
            "gossip.cpp",
            "detect_from_ = now + kGraceS;\n",
            "\n",
        ),
    ],
}
"""Mutations as (file, original text, replacement). Where one safeguard backs up another, both are removed."""


@pytest.fixture(scope="module")
def compiler() -> str:
    found = shutil.which(os.environ.get("CXX", "g++"))
    if found is None:
        pytest.skip("NO C++ COMPILER: the protocol core's mutants are not tested")
    return found


def compile_one(compiler: str, source: Path, directory: Path, tree: Path = GOSSIP) -> Path:
    """Compile ``tree``'s copy of a source file, and return the object file in ``directory``."""
    made = directory / object_name(source)
    source = tree / source.relative_to(GOSSIP) if source.is_relative_to(GOSSIP) else source
    flags = ["-std=c++20", "-O1", f"-I{tree / 'simulator'}", f"-I{tree / 'core'}"]
    subprocess.run([compiler, *flags, "-c", str(source), "-o", str(made)], check=True, timeout=600)
    return made


def object_name(source: Path) -> str:
    return f"{source.parent.name}-{source.stem}.o"


@pytest.fixture(scope="module")
def objects(compiler: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the unmodified object files, so that each mutant compiles only what it changes."""

    def make(directory: Path) -> None:
        for source in SOURCES:
            compile_one(compiler, source, directory)

    return once(tmp_path_factory, "gossip-objects", make)


def chaos(program: Path, first: int, count: int) -> str:
    """Run the simulator on a range of seeds and return its error output, or "" if no invariant was violated."""
    ended = subprocess.run(
        [str(program), str(first), str(count)], capture_output=True, text=True, timeout=600, check=False
    )
    return "" if ended.returncode == 0 else ended.stderr[-4000:] or f"it ended with {ended.returncode}"


def test_no_invariant_violation_or_undefined_behavior(compiler: str, tmp_path: Path) -> None:
    program = tmp_path / "chaos"
    flags = ["-std=c++20", "-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    include = [f"-I{GOSSIP / 'simulator'}", f"-I{GOSSIP / 'core'}"]
    subprocess.run([compiler, *flags, *include, *map(str, SOURCES), "-o", str(program)], check=True, timeout=600)
    assert chaos(program, 1, SEEDS) == ""


@pytest.mark.parametrize("what", MUTANTS)
def test_removing_a_safeguard_violates_an_invariant(compiler: str, objects: Path, what: str, tmp_path: Path) -> None:
    shutil.copytree(GOSSIP.parent / "index" / "core", tmp_path / "index" / "core")
    tree = tmp_path / "gossip"
    shutil.copytree(GOSSIP, tree, ignore=shutil.ignore_patterns("*.py", "*.so", "__pycache__"))
    for name, guard, instead in MUTANTS[what]:
        path = tree / "core" / name
        text = path.read_text()
        assert text.count(guard) == 1
        path.write_text(text.replace(guard, instead))
    program = tmp_path / "chaos"
    changed = {GOSSIP / "core" / name for name, _, _ in MUTANTS[what]}
    if any(path.suffix == ".hpp" for path in changed):
        changed = set(SOURCES)
    linked = [
        compile_one(compiler, source, tmp_path, tree) if source in changed else objects / object_name(source)
        for source in SOURCES
    ]
    subprocess.run([compiler, *map(str, linked), "-o", str(program)], check=True, timeout=600)
    assert chaos(program, 1, SEEDS_OF_MUTANTS), f"no seed detected that {what}"
