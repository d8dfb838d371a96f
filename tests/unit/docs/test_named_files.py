"""Every source file that the documentation names exists."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
_FILE = re.compile(r"`((?:p2pkv/)?[a-z_]+/[a-z_/]*[a-z_]+\.(?:py|cpp|hpp))`")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_files_that_a_page_names_are_there(page: Path) -> None:
    named = _FILE.findall(page.read_text())
    assert [file for file in named if not (ROOT / file).exists() and not (ROOT / "p2pkv" / file).exists()] == []
