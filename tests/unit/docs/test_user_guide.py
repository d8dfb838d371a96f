"""The user guide stays short, and names only settings that exist."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
TEXT = "\n".join(page.read_text() for page in [DOCS / "index.md", *(DOCS / "guide").rglob("*.md")])
WORDS_MAX = 8_000
MANUAL_WORDS_MAX = 48_000
REFERENCES = ("cli.md", "configuration.md", "messages.md", "metrics.md", "recipes.md", "sglang-recipes.md")


def test_the_guide_is_short() -> None:
    words = len(TEXT.split())
    assert words <= WORDS_MAX, "move details to a reference page"


def test_the_manual_is_short() -> None:
    pages = [page for page in DOCS.rglob("*.md") if page.name not in REFERENCES]
    assert sum(len(page.read_text().split()) for page in pages) <= MANUAL_WORDS_MAX


def test_every_setting_that_the_guide_names_exists() -> None:
    named = set(re.findall(r"(?:`|config\.)((?:store|peer|disk|shared|engine|http)\.\w+)", TEXT))
    settings = set(re.findall(r"(?m)^\| `([\w.]+)` \|", (DOCS / "configuration.md").read_text()))
    assert named and named <= settings
