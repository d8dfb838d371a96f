"""The generated message reference matches the messages in ``p2pkv.wire``."""

from __future__ import annotations

import runpy
from pathlib import Path

from p2pkv.wire.engine_types import EngineType
from p2pkv.wire.peer import PeerType

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs" / "messages.md"


def test_messages_page_is_up_to_date() -> None:
    page = runpy.run_path(str(ROOT / "scripts" / "write_messages.py"))["page"]
    assert page() == PAGE.read_text(), "run scripts/write_messages.py"


def test_messages_page_lists_every_type_under_its_protocol() -> None:
    introduction, peers, engines, *_ = PAGE.read_text().split("\n## ")
    for each in (*PeerType, *EngineType):
        section = peers if isinstance(each, PeerType) else engines
        assert f"| {each.value} | {each.name} |" in section or f"{each.name} ({each.value})" in introduction
