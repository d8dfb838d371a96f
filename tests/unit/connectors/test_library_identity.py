"""Tests of the identity that a cache library, such as LMCache, gets inside an engine."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from p2pkv.connectors.libraries.identity import identity_from_engine
from p2pkv.connectors.link.notice import SharingNotice
from p2pkv.connectors.link.options import StoreOptions


def test_an_unsupported_sglang_serves_without_sharing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    details: list[str] = []
    monkeypatch.setattr(SharingNotice, "disable", lambda self, check, detail: details.append(detail))
    monkeypatch.setitem(sys.modules, "sglang.srt.managers.scheduler", ModuleType("scheduler"))
    monkeypatch.setitem(sys.modules, "p2pkv.connectors.sglang.arguments", None)  # makes its import fail
    options = StoreOptions(socket=str(tmp_path / "agent.sock"), model="m", revision="1")
    assert identity_from_engine(options, "LMCache").fields["revision"].startswith("own-")
    assert "ModuleNotFoundError" in details[0]
