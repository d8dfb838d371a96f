"""``p2pkv bench fetch --rival sglang`` with p2pkv's connectors, at a small size."""

from importlib.metadata import version

import pytest

from p2pkv_benchmarks import fetch
from p2pkv_benchmarks.sglang import cases
from p2pkv_benchmarks.sglang.run import Hit, Sessions


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.skipif(version("sglang").startswith("0."), reason="the benchmark always runs SGLang 1.0")
def test_hits_are_whole_and_hicaches_pool_counts_as_host_memory(monkeypatch):
    small = cases.Workload(hit_tokens=8_320, hit_rounds=1, turn_tokens=256, turns=2, host_bytes=160 << 20)
    monkeypatch.setattr(cases, "QUICK", small)

    report = fetch.run(rival=["sglang:dense:recurrent:p2pkv-linker:p2pkv-hicache"], quick=True)

    hits = [row for row in report.rows if isinstance(row, Hit)]
    assert [(hit.source, hit.samples) for hit in hits] == [("node", 1), ("peer", 1)] * 4
    sessions = [row for row in report.rows if isinstance(row, Sessions)]
    assert all(0 < row.kept <= row.ideal for row in sessions)
    # The recurrent counts depend on timing: a checkpoint outlasts its anchor by a second, in which this arena fills.
    linker_sessions, hicache_sessions = [row for row in sessions if row.layout == "dense"]
    assert 0 < hicache_sessions.kept < linker_sessions.kept <= linker_sessions.ideal
    assert report.ok
