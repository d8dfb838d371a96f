"""Every file and section that the documentation or the code names exists."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest
from markdown.extensions.toc import slugify

ROOT = Path(__file__).resolve().parents[3]
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
_FILE = re.compile(r"`((?:p2pkv/)?[a-z_]+/[a-z_/]*[a-z_]+\.(?:py|cpp|hpp))`")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_files_that_a_page_names_are_there(page: Path) -> None:
    named = _FILE.findall(page.read_text())
    assert [file for file in named if not (ROOT / file).exists() and not (ROOT / "p2pkv" / file).exists()] == []


@cache
def anchors(page: Path) -> set[str]:
    text = page.read_text()
    headings = (slugify(heading, "-") for heading in re.findall(r"(?m)^#+ (.+)", text))
    return {"", *headings, *re.findall(r"\{#([\w-]+)\}", text)}


def test_links_into_the_manual_resolve() -> None:
    """MkDocs checks only the links between its own pages."""
    patterns = [
        "*.md",
        "benchmarks/*.md",
        "p2pkv/**/*.py",
        "benchmarks/src/**/*.py",
        "helm/**/*.yaml",
        "helm/**/*.txt",
        "examples/**/*.yaml",
    ]
    broken = [
        f"{file.relative_to(ROOT)}: {page}#{anchor}"
        for pattern in patterns
        for file in ROOT.glob(pattern)
        for page, anchor in re.findall(r"\b(docs/[\w/-]+\.md)#?([\w-]*)", file.read_text())
        if not (ROOT / page).exists() or anchor not in anchors(ROOT / page)
    ]
    assert not broken, "\n".join(broken)
