"""p2pkv is on no package index, so no page, hint or example may install it by name."""

from __future__ import annotations

import re
import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from p2pkv.extras import REQUIREMENTS, Extra, install_hint

ROOT = Path(__file__).resolve().parents[3]
SEARCHED = ("*.md", "docs/**/*.md", "p2pkv/**/*.py", "helm/**/*.*", "examples/**/*.*", "images/*")
BY_NAME = re.compile(r"""\b(?:pipx?3?|uv|tool)\s+(?:install|add)\s+(?:-\S+\s+)*["']?p2pkv(?![\w./-])""")


@pytest.mark.parametrize(
    ("command", "by_name"),
    [
        ("pip install 'p2pkv[router]'", True),
        ("python -m pip install -U p2pkv", True),
        ('uv pip install "p2pkv>=1"', True),
        ("pip install\np2pkv", True),
        ("pip install p2pkv-1.0.0-*.whl", False),
        ("pip install '.[router]'", False),
        ("helm install p2pkv helm/p2pkv", False),
    ],
)
def test_an_installation_by_name_is_recognized(command: str, by_name: bool) -> None:
    assert bool(BY_NAME.search(command)) == by_name


def test_nothing_installs_p2pkv_by_name() -> None:
    files = [path for pattern in SEARCHED for path in ROOT.glob(pattern) if path.is_file()]
    assert ROOT / "docs" / "install.md" in files
    assert [str(path.relative_to(ROOT)) for path in files if BY_NAME.search(path.read_text(errors="replace"))] == []


@pytest.mark.parametrize("extra", REQUIREMENTS)
def test_hints_and_the_install_page_name_the_dependencies_of_an_extra(extra: Extra) -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"][extra]
    assert shlex.split(install_hint(extra)) == [sys.executable, "-m", "pip", "install", *declared]
    [row] = [
        line for line in (ROOT / "docs" / "install.md").read_text().splitlines() if line.startswith(f"| `{extra}`")
    ]
    assert f"`pip install {shlex.join(declared)}`" in row
