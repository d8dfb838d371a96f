"""The file of saved retention leases."""

import shutil
import time
from pathlib import Path

import pytest

from p2pkv.agent.retention import saved
from p2pkv.agent.retention.table import Entry
from p2pkv.clock import Moment
from p2pkv.types import Layout
from tests.cluster.agents import make_layout


def test_format_1_opens_once_and_without_its_expired_leases(tmp_path):
    """The sample must never be regenerated: it stands for files that earlier versions have written."""
    shutil.copy(Path(__file__).with_name("format-1.msgpack"), tmp_path / "retention.msgpack")
    [entry] = saved.take(tmp_path, 900)
    layout = Layout(model="m", revision="1", kv_dtype="float16", block_tokens=16, block_bytes=4096, tenant="blue")
    assert (entry.layout, entry.lease_id, entry.hashes, entry.stamp) == (layout, "live", [b"a" * 32, b"b" * 32], 7)
    assert saved.take(tmp_path, 900) == []
    assert entry.expires_at <= time.monotonic() + 900


@pytest.mark.parametrize(
    ("restart", "left_s"),
    [
        (Moment(0, "boot", 2_000), 3_000),
        (Moment(2e9, "boot", 2_000), 3_000),
        (Moment(1e9, "boot", 6_000), 0),
        (Moment(1e9 + 2_000, "next boot", 1_000), 2_000),
        (Moment(0, "next boot", 1_000), 4_000),
    ],
)
async def test_wall_clock_counts_only_after_a_reboot_and_never_adds_time(tmp_path, monkeypatch, restart, left_s):
    monkeypatch.setattr(Moment, "now", iter([Moment(1e9, "boot", 1_000), restart]).__next__)
    now = time.monotonic()
    await saved.write(tmp_path, [Entry(make_layout(), 1, "a", [bytes(8)], 1, now + 4_000)])
    assert round(sum(each.expires_at - now for each in saved.take(tmp_path, 86_400)), -3) == left_s
