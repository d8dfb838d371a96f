"""The fleet benchmark on paced engines, with the real routers and caches."""

import os

import pytest

from p2pkv.bench.fleet.capacity import profile
from p2pkv.bench.fleet.capacity import run as capacity
from p2pkv.bench.fleet.layouts import Kind
from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.scenarios import GENERATED, choose
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.errors import P2PKVError
from p2pkv_benchmarks.fleet import regimes, run, systems
from p2pkv_benchmarks.harness import netns

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(netns.unavailable_reason(rates=True)), reason="needs network namespaces"),
    pytest.mark.skipif(not os.path.exists(".venv-routers"), reason="needs make bench-setup"),
]

SHAPE = Shape(400_000, 8_000, concurrency=6, runs=1, scenario_s=16.0)
FLIP_A_LOADED_BYTE = """
import sys
if "p2pkv_benchmarks.paced.fork_server" in sys.orig_argv:
    from p2pkv.connectors.vllm.paged.worker import WorkerSide
    def load(self, job, *arguments, real=WorkerSide._load):
        loaded = real(self, job, *arguments)
        next(iter(self._tensors.values())).numpy()[job.pages[0]].view("u1").flat[1_000] ^= 1
        return loaded
    WorkerSide._load = load
"""


def measured(tmp_path, scenario, *names):
    jobs = run.plan(list(map(systems.parse, names)), choose(GENERATED, [scenario]), SHAPE, 2, Connector.PAGES)
    run.on_paced_engines(jobs, out := ResultDirectory(tmp_path, SHAPE, add=False))
    return out.samples


def test_sessions_survive_a_rolling_restart_behind_each_router(tmp_path):
    samples = measured(tmp_path, "restarts", "p2pkv-router", "p2pkv", "p2pkv+smg-balanced", "offload")
    assert len({each.requests for each in samples}) == 1
    for sample in samples:
        served = [each for each in sample.records if each.ttft_s]
        recomputed = sum(each.prompt_tokens - each.cached_tokens - each.new_tokens for each in served)
        assert (recomputed > 10_000) == (sample.system == "offload"), sample.system
        assert served == sample.records, sample.system


def test_lmcache_serves_correct_hits_during_a_rolling_restart(tmp_path):
    (sample,) = measured(tmp_path, "restarts", "lmcache")
    assert all(each.ttft_s for each in sample.records)
    assert sum(each.prompt_tokens - each.cached_tokens - each.new_tokens for each in sample.records) < 20_000


def test_a_flipped_byte_in_a_loaded_block_fails_the_benchmark(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(FLIP_A_LOADED_BYTE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with pytest.raises(P2PKVError, match="wrong KV"):
        measured(tmp_path, "restarts", "p2pkv-router")


def test_counts_have_the_same_requests_whichever_points_came_before(tmp_path):
    sizing = Sizing(8_000, 76_800, gpus=1, ttft_s=60.0, decode_per_s=1.0, window_s=10.0, layout=Kind.WINDOW)
    out = ResultDirectory(tmp_path, SHAPE, add=False, sizing=sizing)
    for system, sessions in (("p2pkv-router", [10, 20]), ("offload", [20])):
        options = capacity.Options(SHAPE, sizing, profile.AGENTIC, sessions=sessions)
        run.on_paced_engines([], out, capacity.plan([regimes.COUNTS], [system], options, out))
    _, own, rival = out.points
    own_prompts, rival_prompts = (sorted(each.prompt_tokens for each in point.requests) for point in (own, rival))
    assert own_prompts == rival_prompts != []
    assert own.census.usable > 0 < rival.census.usable


def test_sessions_beyond_host_memory_hit_only_with_an_ssd(tmp_path):
    sizing = Sizing(prompt_tokens=8_000, host_tokens=76_800, gpus=2, ttft_s=60.0, decode_per_s=1.0, window_s=12.0)
    out = ResultDirectory(tmp_path, SHAPE, add=False, sizing=sizing)
    chosen = [regime for regime in regimes.PACED if regime.name in ("capacity-host", "capacity-ssd")]
    options = capacity.Options(SHAPE, sizing, profile.AGENTIC, sessions=[60])  # twice the host memory
    run.on_paced_engines([], out, capacity.plan(chosen, ["offload"], options, out))
    without_ssd, with_ssd = out.points
    assert without_ssd.failed == with_ssd.failed == 0
    assert without_ssd.recomputed_percent > 20 > with_ssd.recomputed_percent
