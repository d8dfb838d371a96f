"""The file of saved retention leases."""

import shutil
from pathlib import Path

from p2pkv.agent.retention import saved
from p2pkv.types import Layout


def test_format_1_opens_once_and_without_its_expired_leases(tmp_path):
    """The sample must never be regenerated: it stands for files that earlier versions have written."""
    shutil.copy(Path(__file__).with_name("format-1.msgpack"), tmp_path / "retention.msgpack")
    [entry] = saved.take(tmp_path)
    layout = Layout(model="m", revision="1", kv_dtype="float16", block_tokens=16, block_bytes=4096, tenant="blue")
    assert (entry.layout, entry.lease_id, entry.hashes, entry.stamp) == (layout, "live", [b"a" * 32, b"b" * 32], 7)
    assert saved.take(tmp_path) == []
