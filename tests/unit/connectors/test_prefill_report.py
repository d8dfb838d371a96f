"""Tests that a prefill report stays within the protocol's limits, and loses no tokens."""

import msgspec
import pytest

from p2pkv.connectors.pages.prefill_report import PrefillReport
from p2pkv.types import Layout
from p2pkv.wire.engine import MISSED_RUNS_MAX, ReportPrefill
from p2pkv.wire.frame import BODY_BYTES_MAX
from p2pkv.wire.limits import KEYS_MAX

LAYOUT = Layout(engine="vllm-pages", model="m", revision="1", kv_dtype="float16", block_tokens=16, block_bytes=4096)


@pytest.mark.parametrize(("steps", "blocks"), [(MISSED_RUNS_MAX + 5, 1), (5, KEYS_MAX + 1)])
def test_backlog_fits_in_one_message_and_keeps_its_sum(steps, blocks):
    backlog, step = PrefillReport(), PrefillReport(cached_tokens=3)
    step.add_missed(LAYOUT, [bytes(64)] * blocks)
    for _ in range(steps):
        backlog.merge(step)
    body = msgspec.msgpack.encode(backlog.message())
    assert len(body) <= BODY_BYTES_MAX
    sent = msgspec.msgpack.decode(body, type=ReportPrefill)
    assert sent.cached_tokens == 3 * steps
    assert sent.computed["lookup_failed"] + 16 * sum(len(run.keys) for run in sent.missed) == 16 * steps * blocks
