"""The documented settings, example configurations and systemd unit are current and valid."""

from __future__ import annotations

import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

from p2pkv.config import load
from tests.unit.docs.fences import Block, blocks

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
EXAMPLES = [
    block
    for name in ("configuration", "guide/hosts")
    for block in blocks(DOCS / f"{name}.md")
    if block.language == "yaml"
]


def test_settings_tables_are_up_to_date() -> None:
    page = (DOCS / "configuration.md").read_text()
    written = runpy.run_path(str(ROOT / "scripts" / "write_configuration.py"))["written"]
    assert written(page) == page, "run scripts/write_configuration.py"


def test_helm_schema_settings_are_up_to_date() -> None:
    schema = (ROOT / "helm" / "p2pkv" / "values.schema.json").read_text()
    written = runpy.run_path(str(ROOT / "scripts" / "write_configuration.py"))["with_settings"]
    assert written(schema) == schema, "run scripts/write_configuration.py"


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda block: f"{block.page.name}:{block.line}")
def test_documented_configurations_are_valid(example: Block, tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text(example.text)
    load(tmp_path / "c.yaml", environ={})


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
@pytest.mark.parametrize("name", ["p2pkv", "p2pkv-keeper"])
def test_documented_systemd_unit_is_valid(tmp_path: Path, name: str) -> None:
    unit = ROOT / "examples" / "systemd" / f"{name}.service"
    path = tmp_path / "p2pkv.service"
    path.write_text(unit.read_text().replace("/opt/p2pkv/bin/p2pkv", "/bin/true"))
    judged = subprocess.run(
        ["systemd-analyze", "verify", "--recursive-errors=no", str(path)], capture_output=True, text=True, check=False
    )
    assert "p2pkv.service" not in judged.stderr, judged.stderr
