"""The runner of ``p2pkv bench hit`` and ``busy`` on paced engines. It checks every output itself."""

from pathlib import Path

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced.engines import NEWEST
from p2pkv_benchmarks.single import plans, run
from p2pkv_benchmarks.single.plans import Source, State

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.root, pytest.mark.timeout(600)]


def test_hits_come_from_every_source_in_every_state(tmp_path: Path) -> None:
    if why := netns.unavailable_reason(rates=True) or ("" if NEWEST.python.exists() else "run `make vllm-newest`"):
        pytest.skip(f"NO PACED ENGINES: {why}")
    plan = plans.hit(1_024, list(Connector), quick=True)
    plan = plan._replace(phases=[*plan.phases, *plans.busy("auto", quick=True).phases])
    measured = run.measure(plan, tmp_path)
    own = [case for case in measured.requests if case.system == "p2pkv"]
    assert {case.source for case in own} == set(Source) and {case.state for case in own} == set(State)
    assert not {case: each for case, samples in measured.requests.items() for each in samples if each.from_source != 1}
    assert {"offload", "p2pkv", "p2pkv-tier"} <= set(measured.steps)
