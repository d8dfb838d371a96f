"""The runbook has a section for every alert and for every finding of ``p2pkv status`` and ``p2pkv doctor``."""

from __future__ import annotations

import re
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[3]
SECTIONS = set(re.findall(r"^### (p2pkv-[a-z-]+)$", (ROOT / "docs" / "runbook.md").read_text(), re.MULTILINE))


def test_every_alert_has_its_section() -> None:
    rules = yaml.safe_load((ROOT / "helm" / "p2pkv" / "files" / "alerts.yaml").read_text())
    anchors = {rule["annotations"]["runbook_url"] for group in rules["groups"] for rule in group["rules"]}
    assert anchors and {anchor.partition("#")[2] for anchor in anchors} <= SECTIONS


def test_runbook_sections_match_findings() -> None:
    code = "".join(path.read_text() for path in (ROOT / "p2pkv" / "agent" / "diagnostics").glob("*.py"))
    computed = {"layouts-differ", "hash-seeds-differ", "disk-failing"}  # not literal arguments of Finding
    found = set(re.findall(r'Finding\(\s*"([a-z-]+)"', code)) | computed
    assert len(found) > 12
    assert SECTIONS - {"p2pkv-agent-down"} == {f"p2pkv-{name}" for name in found}
