"""Obsolete settings: old configurations still start an agent, which logs each such setting once."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from p2pkv.cli import agent as command
from p2pkv.config import WITHOUT_EFFECT, Config, load
from p2pkv.config.sources import KNOWN

OLD = "peer.telegraph_ms"


@pytest.fixture(autouse=True)
def old_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(WITHOUT_EFFECT, OLD, "there is a telephone now")


def test_old_settings_are_accepted_from_every_source(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text("peer: {telegraph_ms: 5}\n")
    for given in (
        {"path": file, "environ": {}},
        {"environ": {"P2PKV_PEER_TELEGRAPH_MS": "any text"}},
        {"environ": {}, "overrides": [(OLD, "5")]},
    ):
        ignored: set[str] = set()
        assert load(**given, ignored=ignored) == Config()
        assert ignored == {OLD}


def test_the_log_names_each_given_old_setting_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("check_startup", "set_up_logging"):
        monkeypatch.setattr(command, name, lambda *_: None)
    monkeypatch.setattr(command.process, "run", lambda *_: None)
    monkeypatch.setattr(command.process, "fill_standard_descriptors", lambda: None)
    monkeypatch.setenv("P2PKV_PEER_TELEGRAPH_MS", "5")
    with caplog.at_level(logging.WARNING, "p2pkv.agent"):
        command.agent(set_=[f"{OLD}=5"])
    assert caplog.messages == [f"the setting {OLD} has no effect: there is a telephone now"]


def test_a_setting_either_works_or_has_no_effect() -> None:
    assert not WITHOUT_EFFECT.keys() & KNOWN.keys()
