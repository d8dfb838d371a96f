"""The requests and jobs of the fleet benchmark's scenarios."""

import itertools
import json

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.fleet.replay import flatten
from p2pkv.bench.fleet.scenarios import GENERATED, available, choose, scripts
from p2pkv.bench.fleet.workloads import SUB_AGENTS, Shape, sizes
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.fleet import run, systems

SHAPE = Shape(100_000, 2_000, concurrency=4)


def scripts_of(*names, shape=SHAPE, number=1):
    return {each.scenario.name: each for each in scripts(choose(available(shape), names), shape, number, 20_000)}


def turns(script):
    return flatten(list(itertools.chain(*script.users)))


def test_a_scenario_has_the_same_turns_alone_and_is_then_warmed_up():
    whole, alone = scripts_of(), scripts_of("busy")["busy"]
    assert alone.users == whole["busy"].users and not whole["busy"].warm_up
    assert alone.warm_up == [each[-1] for each in whole["steady"].users if not each[-1].last]


def test_new_tokens_are_those_that_no_earlier_prompt_had():
    for name, script in scripts_of("steady", "fan-out", "no-hits", "tight-memory").items():
        sent = [b"", *(each.prompt for each in script.warm_up)]
        for turn in turns(script):
            known = len(turn.prompt) - turn.new_tokens
            assert any(each.startswith(turn.prompt[:known]) for each in sent), name
            assert not any(each.startswith(turn.prompt[: known + 8]) for each in sent), name
            assert len(turn.prompt) <= SHAPE.prompt_tokens and not (known and name == "no-hits")
            sent.append(turn.prompt)


def test_runs_share_no_prefix():
    first, second = ({t.prompt[:16] for s in scripts_of(number=n).values() for t in turns(s)} for n in (1, 2))
    assert not first & second


def test_sub_agents_and_working_sets():
    found = scripts_of("fan-out", "tight-memory")
    assert {len(each.forks) for each in turns(found["fan-out"])} == {0, SUB_AGENTS}
    assert len(found["tight-memory"].users) * SHAPE.prompt_tokens == SHAPE.working_set * 20_000


def test_a_trace_keeps_its_shared_prefixes_and_repeats_with_other_tokens(tmp_path):
    lines = [json.dumps({"timestamp": n, "hash_ids": list(range(n))}) for n in (2, 3, 4)]
    (path := tmp_path / "mine.jsonl").write_text("\n".join(lines))
    script = scripts_of("mine", shape=Shape(100_000, 2_000, concurrency=1, traces=(str(path),)))["mine"]
    prompts = [each.prompt for each in script.warm_up + turns(script)]
    assert list(map(len, prompts[:4])) == [1_000, 1_500, 2_000, 1_000]
    assert prompts[2].startswith(prompts[0]) and prompts[3] != prompts[0]
    with pytest.raises(InvalidArgument, match="another scenario"):
        available(Shape(traces=(str(path.rename(tmp_path / "steady.jsonl")),)))


@pytest.mark.parametrize(
    "options", [{"prompt_tokens": 10}, {"cache_tokens": 10}, {"cache_tokens": 10**12}, {"working_set": float("nan")}]
)
def test_impossible_sizes_are_rejected(options):
    with pytest.raises(InvalidArgument):
        Shape(**options)


def test_sizes_and_systems_of_earlier_versions_are_accepted():
    assert sizes(65_536, None, paced=True) == (65_536, sizes(None, None, paced=False)[1]) == (65_536, 3_072)
    names = ["vllm", "offload", "mooncake", "lmcache", "p2pkv", "p2pkv-router"]
    assert [systems.parse(each).name for each in names] == names


def test_named_systems_run_every_scenario():
    def planned(*chosen):
        jobs = run.plan(chosen, GENERATED, SHAPE, 4, Connector.PAGES)
        return [each.name for job in jobs if job.system.name == "offload+hash" for each in job.scenarios]

    assert planned() == ["two-routers"] * 3
    assert planned(systems.parse("offload+hash")) == [each.name for each in GENERATED] * 3
