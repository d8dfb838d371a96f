"""Tests for the report of ``p2pkv bench hit``."""

import contextlib

import pytest

from p2pkv.bench import hit
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.hit import Sample, Workload, workload_of
from p2pkv.errors import InvalidArgument


def report_of(*samples):
    engines = {"pages": contextlib.nullcontext(iter(samples).__next__)}
    return hit.run(engines, Workload("m", 256, 1 << 20), quick=True, progress=Progress())


def test_the_extra_ttft_is_counted_in_raw_transfers_without_the_first_prompt():
    steady = Sample(computed_s=1.0, peer_s=0.08, own_s=0.05, raw_s=0.02, cached_tokens=256, equal=True)
    report = report_of(steady._replace(peer_s=9.0, cached_tokens=0), steady, steady)
    assert report.rows[0].transfers == 1.5
    assert report.ok


def test_a_recomputed_prefix_or_a_different_output_misses_a_target():
    good = Sample(1.0, 0.08, 0.05, 0.02, 256, True)
    report = report_of(good, good._replace(cached_tokens=128), good._replace(equal=False))
    assert [each.id for each in report.claims if not each.ok] == ["hit.pages.fetched", "hit.pages.wrong_outputs"]


@pytest.mark.parametrize("tokens", [-5, 8, 1_024])
def test_a_prefix_must_be_a_chunk_long_and_fit_the_context(tmp_path, tokens):
    (tmp_path / "config.json").write_text('{"max_position_embeddings": 1024}')
    with pytest.raises(InvalidArgument, match="between 256 and 1019"):
        workload_of(tmp_path, tokens)
