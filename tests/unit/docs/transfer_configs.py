"""The values of vLLM's --kv-transfer-config that the documentation shows."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
SHOWN = re.compile(r"--kv-transfer-config '([^']*)'")


def transfer_configs() -> list[tuple[str, str]]:
    """Return (page name, value) for each documented config, with the shell quotes removed."""
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    return [(page.name, text) for page in pages for text in SHOWN.findall(page.read_text(encoding="utf-8"))]
