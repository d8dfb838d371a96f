"""``P2PKVConnector`` reports a request's hit to ``p2pkv verify``, under vLLM's own scheduler."""

import json
from functools import partial

import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")

from tests.vllm.paged_fleet import A, B, agents, fleet  # noqa: F401 (first: it silences vLLM)

# isort: split
from p2pkv.connectors.link.verify_reports import SALT_PREFIX
from p2pkv.connectors.pages.worker import PageWorker
from tests.cluster.agents import eventually
from tests.vllm import paged_engine
from tests.vllm.prompts import prompt_of

# ruff: noqa: F811 (the fixtures are imported)
pytestmark = pytest.mark.filterwarnings("ignore")


def report_of(engine, prompt):
    """Run a prompt, and return the report in the output that the scheduler sends to the front end."""
    update, outputs = engine.scheduler.update_from_output, []

    def record(*arguments):
        outputs.extend(output for client in update(*arguments).values() for output in client.outputs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.scheduler, "update_from_output", record)
        patch.setattr(paged_engine, "Request", partial(paged_engine.Request, cache_salt=SALT_PREFIX))
        engine.computes(prompt)
    return outputs[-1].kv_transfer_params["p2pkv"]


def wait_until_indexed(fleet, agent, prompt):
    query = json.dumps({"model": fleet.name, "token_ids": prompt, "cache_salt": SALT_PREFIX}).encode()

    def indexed():
        nodes = json.loads(agent.http("/query", body=query)[1]).get("default", {})
        return any(found["longest_matched"] == 160 for found in nodes.values())

    eventually(indexed)


@pytest.mark.parametrize("load_fails", [False, True])
def test_report_separates_misses_loads_and_local_hits(fleet, agents, monkeypatch, load_fails):
    a, b, prompt = fleet.start(A), fleet.start(B), prompt_of()
    reports = [report_of(a, prompt)]
    wait_until_indexed(fleet, agents[B], prompt)
    if load_fails:
        monkeypatch.setattr(PageWorker, "load", lambda *_, **__: False)
    reports += [report_of(b, prompt), report_of(b, prompt)]
    tokens = [(each["local_tokens"], each["loaded_tokens"]) for each in reports]
    assert tokens == [(0, 0), (0, 0 if load_fails else 160), (160, 0)]
    assert reports[0]["layout"] == reports[1]["layout"] and reports[0]["block_tokens"] == 16


def test_requests_of_verify_count_in_no_hit_rate(fleet, agents):
    def counted():
        status = json.loads(agents[B].http("/v1/status")[1])
        names = ("prompt", "lookup", "saved_prefill", "saved_prompt")
        tokens = [agents[B].metric(f"p2pkv_{name}_tokens_total") for name in names]
        return [*tokens, sum(status["got"].values())]

    a, b = fleet.start(A), fleet.start(B)
    before, prompt = counted(), prompt_of()
    report_of(a, prompt)
    wait_until_indexed(fleet, agents[B], prompt)
    assert report_of(b, prompt)["loaded_tokens"] == report_of(b, prompt)["local_tokens"] == 160
    b.computes(prompt)  # without the salt, this is an ordinary miss
    eventually(lambda: [now - then for now, then in zip(counted(), before, strict=True)] == [len(prompt), 160, 0, 0, 0])
