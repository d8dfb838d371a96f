"""Which samples the fleet benchmark measures again when the CPUs are too busy."""

from collections import Counter

import pytest

from p2pkv.bench.fleet import results
from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.fleet.records import ResultDirectory, Sample
from p2pkv.bench.fleet.scenarios import GENERATED
from p2pkv.bench.fleet.workloads import Shape
from p2pkv_benchmarks.fleet import lanes, run, systems

SHAPE = Shape(100_000, 2_000, runs=3)
SAMPLES = SHAPE.runs * len(GENERATED)


@pytest.fixture
def measure(monkeypatch, tmp_path):
    """Start with four fleets at a time. Return the samples taken at each concurrency, and the valid ones saved."""

    def measured(system, is_busy):
        taken, out = Counter(), ResultDirectory(tmp_path, SHAPE, add=False)

        def samples(jobs, at_once, *_):
            for job in jobs:
                for scenario in job.scenarios:
                    taken[at_once] += 1
                    yield Sample(system, scenario.name, job.run, "", [], cpu_busy=is_busy(at_once, scenario.name))

        monkeypatch.setattr(lanes, "measure", samples)
        run.run_jobs(run.plan([systems.parse(system)], GENERATED, SHAPE, 4, Connector.PAGES), 4, None, out)
        return taken, sum(map(results.is_valid, out.samples))

    return measured


def test_only_invalid_samples_are_repeated(measure):
    assert measure("p2pkv", lambda at_once, name: (at_once, name) == (4, "busy")) == ({4: SAMPLES, 2: 3}, SAMPLES)


@pytest.mark.parametrize(("fleets_that_fit", "valid"), [(1, SAMPLES), (0, 0)])
def test_a_slow_machine_soon_runs_one_fleet_at_a_time(measure, fleets_that_fit, valid):
    taken = {4: run.INVALID_MAX, 2: run.INVALID_MAX, 1: SAMPLES}
    assert measure("p2pkv", lambda at_once, _: at_once > fleets_that_fit) == (taken, valid)


def test_a_cache_that_ran_alone_is_not_repeated(measure):
    assert measure("lmcache", lambda *_: True) == ({4: SAMPLES}, 0)
