"""Tests of rate-limited logging."""

from __future__ import annotations

import logging

import pytest

from p2pkv.gossip import limited_log
from p2pkv.gossip.limited_log import LINE_EVERY_S, LINES_MAX, REPEAT_INTERVAL_S, LimitedLog


class Clock:
    now = 100.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(limited_log, "monotonic", lambda: made.now)
    return made


def test_repeated_line_is_suppressed_for_an_interval(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    limited = LimitedLog()
    for _ in range(10):
        limited.emit("key", "10.0.0.1", "another key", logging.WARNING)
    assert len(caplog.records) == 1
    clock.now += REPEAT_INTERVAL_S
    limited.emit("key", "10.0.0.1", "another key", logging.WARNING)
    assert len(caplog.records) == 2


def test_flood_from_many_addresses_is_rate_limited(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    limited = LimitedLog()
    for i in range(100_000):
        limited.emit("key", f"10.{i >> 16}.{i >> 8 & 255}.{i & 255}", "another key", logging.WARNING)
    assert len(caplog.records) == LINES_MAX
    clock.now += LINE_EVERY_S
    limited.emit("key", "10.9.9.9", "another key", logging.WARNING)
    assert f"({100_000 - LINES_MAX} earlier lines were suppressed by the rate limit)" in caplog.text


def test_untrusted_text_is_sanitized_and_truncated(caplog: pytest.LogCaptureFixture) -> None:
    LimitedLog().emit("cell", "x", "of cell 'a\n2026-01-01 ERROR disk full\x1b[2J'" + "a" * 9_999, logging.WARNING)
    (record,) = caplog.records
    assert "\n" not in record.getMessage() and "\x1b" not in record.getMessage() and len(record.getMessage()) <= 1_000
