"""Two real agents, and engines with ``P2PKVConnector`` beside them.

Importing this module silences the warnings of vLLM's import. Without vLLM, it skips the importing test file.
"""

import itertools
import json
import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.request import RequestStatus

    from tests.vllm.engine import PATIENCE_MS, make_model
    from tests.vllm.paged_engine import PagedEngine, connector

from tests.cluster.agents import Cluster, eventually
from tests.cluster.transports import HAVE_NIXL
from tests.cuda import standin
from tests.vllm.prompts import prompt_of

A, B = 0, 1
DIRECT = HAVE_NIXL and not standin.ACTIVE  # UCX cannot read the stand-in's device memory
BLOCKING = {"lookup_wait_ms": PATIENCE_MS}  # a request is scheduled in its first step, however slow the agent is
_models = itertools.count()


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(2, transport="nixl" if DIRECT else "tcp")


class Fleet:
    """Starts engines of a model that no other test uses."""

    def __init__(self, agents, folder):
        self.agents, self.engines, self.name = agents, [], f"model {next(_models)}"
        self.model = make_model(folder)

    def start(self, node, options=None, around=lambda transfer: transfer, **arguments):
        transfer = connector(self.agents[node].socket, model=self.name, **({"save": False} | (options or {})))
        self.engines.append(PagedEngine(self.model, around(transfer), **arguments))
        return self.engines[-1]

    def seen(self, prompt, medium="longest_matched"):
        """Return the number of cached tokens that B's agent reports to routers."""
        _, body = self.agents[B].http("/query", body=json.dumps({"model": self.name, "token_ids": prompt}).encode())
        return max((found[medium] for nodes in json.loads(body).values() for found in nodes.values()), default=0)

    def computed_by(self, engine):
        prompt = prompt_of()
        assert engine.computes(prompt) == 165
        eventually(lambda: self.seen(prompt, "GPU") == 160)
        return prompt


@pytest.fixture
def fleet(agents, tmp_path):
    yield (made := Fleet(agents, tmp_path))
    for engine in made.engines:
        engine.close()


def multi(transfer):
    return transfer | {
        "kv_connector": "MultiConnector",
        "kv_connector_module_path": None,
        "kv_connector_extra_config": {"connectors": [transfer | {"kv_load_failure_policy": "fail"}]},
    }


def abort(engine, request):
    engine.scheduler.finish_requests([request.request_id], RequestStatus.FINISHED_ABORTED)


def with_params(engine, prompt, **params):
    engine.add(prompt, extra_args={"kv_transfer_params": params})
    return engine.computes()
