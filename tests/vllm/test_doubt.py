"""Pages that vLLM has cached but never written. ``test_schedules`` covers both connectors, and failed loads."""

import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from tests.vllm.paged_fleet import BLOCKING, A, B, agents, fleet  # noqa: F401 (fixtures)

from tests.cluster.agents import eventually
from tests.vllm.prompts import prompt_of

pytestmark = pytest.mark.filterwarnings("ignore")
CROWDED = {"blocks": 16, "scheduling_policy": "priority", "long_prefill_token_threshold": 32, "max_model_len": 200}


def preempt_while_scheduling(engine):
    """Run until an urgent request takes the pages of one that is already part of the step. Return that one's prompt."""
    victim = engine.add(prompt := prompt_of(), priority=9)
    engine.scheduler.scheduler_reserve_full_isl = False
    engine.add(prompt_of(1), max_tokens=9)  # some versions limit the chunks only if two requests run
    engine.step()
    engine.step()
    engine.add(prompt_of(80), priority=0)
    while not victim.num_preemptions:
        assert not victim.is_finished()
        engine.step()
    return prompt


def test_preempted_request_does_not_resume_from_unwritten_pages(fleet):
    a, b = fleet.start(A, BLOCKING, **CROWDED), fleet.start(B)
    prompt = preempt_while_scheduling(a)
    a.computes()
    eventually(lambda: fleet.seen(prompt) == 160)
    assert b.computes(prompt) == 5


def test_unobserved_preemption_stops_sharing(fleet):
    a = fleet.start(A, BLOCKING, **CROWDED)
    del a.scheduler._free_request_blocks  # as if vLLM freed pages elsewhere
    preempt_while_scheduling(a)
    assert a.scheduler.connector._scheduler._workers.weights.problem.check == "doubtful_pages"


def test_pages_of_a_failed_step_are_not_shared_after_recovery(fleet):
    a, b = fleet.start(A, BLOCKING), fleet.start(B)
    request = a.add(prompt := prompt_of())
    a.scheduler.schedule()  # the workers never finish this step
    a.scheduler.finish_requests(request.request_id, type(request.status).FINISHED_ABORTED)
    a.model_executor.collective_rpc("handle_ft_command")
    fleet.computed_by(a)
    assert b.computes(prompt) == 165
    assert a.computes(prompt) > 0
