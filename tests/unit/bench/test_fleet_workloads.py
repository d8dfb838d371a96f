"""Tests for the fleet benchmark's workloads."""

import json

import pytest

from p2pkv.bench.fleet import workloads
from p2pkv.bench.fleet.workloads import SEGMENTS_MAX, Shape, phases, prompts
from p2pkv.errors import InvalidArgument

SMALL = Shape(cache_tokens=16_384, runs=2)


def distinct_tokens(phase, shape):
    return len({segment for chain in phase.chains for segment in chain}) * shape.segment_tokens


def test_the_seed_determines_every_prompt():
    def everything(shape):
        return [list(prompts(phase, shape)) for phase in phases(shape)]

    assert everything(SMALL) == everything(SMALL)
    assert everything(SMALL) != everything(Shape(cache_tokens=16_384, runs=2, seed=2))


def test_runs_and_workloads_share_no_prefix():
    contents_by_start = {}
    for phase in phases(SMALL):
        for prompt in prompts(phase, SMALL):
            contents_by_start.setdefault(tuple(prompt[:16]), set()).add(phase.content)
    assert {len(contents) for contents in contents_by_start.values()} == {1}


@pytest.mark.parametrize("shape", [Shape(), Shape(cache_tokens=2_000_000, prompt_tokens=100_000, runs=1)])
def test_working_sets_follow_the_cache_size(shape):
    for phase in phases(shape):
        share = distinct_tokens(phase, shape) / shape.cache_tokens
        assert max(map(len, phase.chains)) * shape.segment_tokens <= shape.prompt_tokens
        if phase.workload in ("agentic", "conversation"):
            assert 1.5 <= share < 1.6
        elif phase.workload:
            assert 0.5 < share < 0.7, "more than one of two nodes holds, and less than both"


def test_a_turn_is_rarely_sent_while_its_predecessor_is_in_flight():
    agentic = phases(Shape())[0]
    sessions = [chain[16] for chain in agentic.chains]
    early = sum(session in sessions[max(0, at - agentic.concurrency) : at] for at, session in enumerate(sessions))
    assert early < 0.03 * len(sessions)


def test_a_trace_keeps_its_shared_prefixes_and_is_cut_to_the_longest_prompt(tmp_path):
    chains = [[1, 2, 3], [1, 2, 3, 4], [1, 5, *range(100, 1_000)]]
    path = tmp_path / "mine.jsonl"
    path.write_text("".join(json.dumps({"timestamp": at, "hash_ids": ids}) + "\n" for at, ids in enumerate(chains)))
    shape = Shape(runs=1, traces=(str(path),))
    phase = phases(shape)[0]
    short, longer, longest = sorted(prompts(phase, shape), key=len)
    assert phase.workload == "mine"
    assert longer[: len(short)] == short
    assert longest[:16] == short[:16] and longest[16:32] != short[16:32]
    assert len(longest) == SEGMENTS_MAX * shape.segment_tokens


def test_a_trace_cannot_take_the_name_of_a_generated_workload(tmp_path):
    (path := tmp_path / "long-16.jsonl").write_text('{"timestamp": 0, "hash_ids": [1]}\n')
    with pytest.raises(InvalidArgument, match="another workload"):
        phases(Shape(traces=(str(path),)))


def test_the_workload_under_change_is_longer():
    assert len(workloads.steady_agents(SMALL, 8, 0).chains) > 6 * len(phases(SMALL)[0].chains)


@pytest.mark.parametrize("options", [{"prompt_tokens": 10}, {"cache_tokens": 100}, {"cache_tokens": 10**9}])
def test_impossible_sizes_are_rejected(options):
    with pytest.raises(InvalidArgument, match="the workload is too"):
        Shape(**options)


def test_the_working_set_sizes_the_traces():
    shape = Shape(runs=1, working_set=4)
    for phase in workloads.phases(shape)[:2]:
        assert len(set().union(*phase.chains)) / shape.cache_segments == pytest.approx(4, abs=0.05)


@pytest.mark.parametrize("working_set", [0, -1, float("nan"), float("inf"), 1e6])
def test_an_impossible_working_set_is_rejected(working_set):
    with pytest.raises(InvalidArgument):
        Shape(working_set=working_set)
