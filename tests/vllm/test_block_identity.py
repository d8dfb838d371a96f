"""Adapters and media are identified by their content, with both connectors, vLLM's scheduler and a real agent."""

import json
import random
import shutil
import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.config import ECTransferConfig
    from vllm.lora import utils as lora_utils
    from vllm.lora.request import LoRARequest
    from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager
    from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
    from vllm.v1.request import Request

    from p2pkv.connectors.vllm.common import early_hooks, media_hashes
    from p2pkv.connectors.vllm.common.block_identity import BlockIdentity
    from tests.vllm.adapter_engine import ARCHITECTURE, Paged, Tier, write_adapter
    from tests.vllm.engine import make_config, make_model

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.link.notice import SharingNotice
from tests.cluster.agents import Cluster, eventually, make_layout

pytestmark = pytest.mark.filterwarnings("ignore")
ALL = 160
_random = random.Random(0)


def new_prompt():
    return _random.choices(range(2, 128), k=ALL + 5)


@pytest.fixture(scope="module")
def agent():
    with Cluster() as cluster:
        yield cluster.launch().ready()


class Fleet:
    """Engines of one connector, and the adapter ``x``."""

    def __init__(self, kind, agent, folder):
        self.kind, self.agent, self.engines = kind, agent, []
        self.model, self.folder = make_model(folder, architectures=[ARCHITECTURE]), folder / "x"
        self.x = LoRARequest("x", 1, write_adapter(self.folder, 1))
        self.x_inplace = LoRARequest("x", 1, self.x.lora_path, load_inplace=True)

    def start(self, *adapters, **arguments):
        self.engines.append(engine := self.kind(self.model, self.agent.socket, **arguments))
        for adapter in adapters:
            engine.load(adapter)
        return engine

    def found(self, prompt, adapter=None):
        """Return the number of stored tokens that the agent reports to routers."""
        query = {"model": str(self.model), "token_ids": prompt}
        query |= {"lora_name": adapter.lora_name, "lora_path": adapter.lora_path} if adapter else {}
        _, body = self.agent.http("/query", body=json.dumps(query).encode())
        holders = [each for nodes in json.loads(body).values() for each in nodes.values()]
        return max((each["longest_matched"] for each in holders), default=0)

    def stored_by(self, engine, adapter=None):
        """Store a new prompt. By then, the engine has also stored all earlier ones."""
        prompt = new_prompt()
        assert engine.hit(prompt, adapter) == 0
        eventually(lambda: self.found(prompt, adapter) == ALL, 30, why="the prompt is found by its tokens")
        return prompt


@pytest.fixture(params=[Paged, Tier])
def fleet(request, agent, tmp_path):
    yield (made := Fleet(request.param, agent, tmp_path))
    for engine in made.engines:
        engine.close()


one_connector = pytest.mark.parametrize("fleet", [Paged], indirect=True)


@pytest.mark.parametrize("change", [{"value": 2}, {"value": 1, "alpha": 16}], ids=["weights", "config"])
def test_retrained_adapter_shares_only_with_equal_content(fleet, change):
    old, same = fleet.start(fleet.x), fleet.start(fleet.x)
    write_adapter(fleet.folder, **change)  # after the load, so these two still have the old version
    new = fleet.start(fleet.x)
    prompt = fleet.stored_by(old, fleet.x)
    assert (new.hit(prompt, fleet.x), same.hit(prompt, fleet.x)) == (0, ALL)
    assert old.hit(fleet.stored_by(new, fleet.x), fleet.x) == 0
    assert old.weight_of(fleet.x) == 1


@pytest.mark.parametrize("update", ["in place", "new path", "new id", "by a request"])
def test_update_of_an_adapter_leaves_sharing_on(fleet, update):
    a, b = fleet.start(fleet.x), fleet.start(fleet.x)
    stale = fleet.stored_by(a, fleet.x)
    path = write_adapter(fleet.folder / "v2" if update == "new path" else fleet.folder, 2)
    new = LoRARequest("x", 1 + (update == "new id"), path, load_inplace=update != "new id")
    if update != "by a request":
        a.load(new)
        b.load(new)
        new.load_inplace = False
    assert b.hit(fleet.stored_by(a, new), new) == ALL
    assert a.weight_of(new) == b.weight_of(new) == 2
    eventually(lambda: fleet.found(stale, new) == 0, why="routers forget the replaced version")
    assert a.hit(stale, new) == 0, "vLLM's own caches hold the old version's blocks"
    assert b.hit(fleet.stored_by(a)) == ALL


def test_adapter_that_is_loaded_again_after_eviction_has_the_new_content(fleet):
    a, old = fleet.start(), fleet.start(fleet.x)
    stale = fleet.stored_by(a, fleet.x)  # without add_lora
    assert old.hit(stale, fleet.x) == ALL
    write_adapter(fleet.folder, 2)
    a.submit(new_prompt(), LoRARequest("y", 2, write_adapter(fleet.folder / "y", 3)))
    assert a.hit(stale, fleet.x) == -len(stale), "both prompts are computed, and y evicts x in between"
    assert a.weight_of(fleet.x) == 2
    assert old.hit(fleet.stored_by(a, fleet.x), fleet.x) == 0


def test_files_that_change_while_a_request_waits_are_not_shared_as_the_old_version(fleet):
    a, old = fleet.start(), fleet.start(fleet.x)
    a.submit(prompt := new_prompt(), fleet.x)
    write_adapter(fleet.folder, 2)
    a.finish()
    fleet.stored_by(a)
    assert old.hit(prompt, fleet.x) == 0


def test_blocks_that_mix_two_versions_are_never_shared(fleet):
    a, old = fleet.start(fleet.x, max_num_batched_tokens=64, max_num_seqs=4), fleet.start(fleet.x)
    cached = fleet.stored_by(old, fleet.x)
    running = a.submit(mixed := new_prompt(), fleet.x)
    a.step_until(lambda: running.num_computed_tokens)
    a.submit(cached, fleet.x)
    write_adapter(fleet.folder, 2)
    a.load(fleet.x_inplace)
    a.finish()
    assert a.model_executor.computed == len(mixed) + len(cached), "a waiting request has loaded the old version"
    write_adapter(fleet.folder, 1)
    a.load(fleet.x_inplace)
    assert a.hit(mixed, fleet.x) == 0, "after a rollback, vLLM's caches still hold the mixed blocks"
    fleet.stored_by(a)
    assert old.hit(mixed, fleet.x) <= 64
    assert a.scheduler.reset_prefix_cache(reset_connector=True)
    a.step()
    assert a.hit(cached, fleet.x) == ALL


def test_adapter_from_tensors_is_cached_only_locally(fleet):
    class FromTensors(LoRARequest):
        pass

    a, b = fleet.start(FromTensors("x", 1, fleet.x.lora_path)), fleet.start(fleet.x)
    prompt = fleet.stored_by(b, fleet.x)
    assert [a.hit(prompt, fleet.x) for _ in range(2)] == [0, ALL]


@one_connector
def test_adapter_that_differs_between_workers_is_not_shared(fleet):
    a, b = fleet.start(fleet.x, ranks=2), fleet.start(fleet.x)
    assert a.hit(fleet.stored_by(b, fleet.x), fleet.x) == ALL
    write_adapter(fleet.folder, 2)
    a.model_executor.processes[1].add_lora(fleet.x_inplace)
    a.model_executor.collective_rpc("extension_method")
    assert a.hit(fleet.stored_by(b, fleet.x), fleet.x) == 0


@one_connector
def test_removal_of_an_adapter_is_not_taken_for_an_eviction(fleet):
    engine = fleet.start(fleet.x, LoRARequest("y", 2, fleet.x.lora_path), max_cpu_loras=2)
    engine.model_executor.collective_rpc("remove_lora", args=(2,))
    write_adapter(fleet.folder, 2)
    fleet.stored_by(engine, fleet.x)


@one_connector
def test_hub_adapter_follows_its_branch(fleet, monkeypatch):
    snapshots, adapter = [fleet.x.lora_path], LoRARequest("x", 1, "org/adapter")
    monkeypatch.setattr(lora_utils, "get_adapter_absolute_path", lambda name: snapshots[-1])
    prompt = fleet.stored_by(fleet.start(adapter), adapter)
    assert fleet.start().hit(prompt, adapter) == ALL
    snapshots.append(write_adapter(fleet.folder / "next", 2))
    assert fleet.start().hit(prompt, adapter) == 0


def test_loaded_adapter_needs_neither_files_nor_calls_and_shares_generated_blocks(fleet):
    a, b = fleet.start(fleet.x), fleet.start(fleet.x)
    shutil.rmtree(fleet.folder)
    calls = a.model_executor.calls
    request = a.submit(new_prompt()[:120], fleet.x, max_tokens=45)
    a.finish()
    assert a.model_executor.calls == calls
    eventually(lambda: fleet.found(list(request.all_token_ids), fleet.x) == ALL)
    assert b.hit(list(request.all_token_ids), fleet.x) == ALL


def test_only_base_model_keys_equal_those_of_earlier_releases(fleet):
    engine, prompt = fleet.start(fleet.x), new_prompt()
    assert engine.submit(prompt).block_hashes == engine.new_request(prompt).block_hashes
    assert not {*engine.submit(prompt, fleet.x).block_hashes} & {*engine.new_request(prompt, fleet.x).block_hashes}


@one_connector
def test_media_is_shared_only_if_its_identifier_is_a_digest(fleet):
    engine, prompt = fleet.start(), new_prompt()
    identity = BlockIdentity(None, None, make_layout(block_tokens=16), fleet.agent.socket)

    def hashes(identifier):
        request = engine.new_request(prompt)
        place = PlaceholderRange(offset=40, length=8)
        request.mm_features = [MultiModalFeatureSpec(None, "image", identifier, place)]
        identity.on_new_request(request)
        return request.block_hashes

    plain = engine.new_request(prompt).block_hashes
    assert hashes("ab" * 32) == hashes("content:" + "ab" * 32) == plain
    for named in ("cat", "uuid:cat"):
        assert list(filter(identity.shares, hashes(named))) == plain[:2]
        assert hashes(named) == hashes(named), "vLLM's own prefix cache must keep working"


@one_connector
@pytest.mark.parametrize("front_end", ["python", "rust", "remote encoder", "no plugin"])
def test_media_is_shared_only_if_the_front_end_verifies_uuids(fleet, monkeypatch, tmp_path, front_end):
    engine, prompt = fleet.start(), new_prompt()
    monkeypatch.setattr(media_hashes, "has_media", lambda config: True)
    monkeypatch.setattr(media_hashes, "_names", {})
    monkeypatch.setattr(media_hashes, "uses_rust_front_end", lambda: front_end == "rust")
    if front_end == "no plugin":
        monkeypatch.setattr(early_hooks, "hook_front_end", lambda config, options: None)
    encoder = ECTransferConfig(ec_connector="ECExampleConnector", ec_role="ec_consumer")
    arguments = {"ec_transfer_config": encoder} if front_end == "remote encoder" else {}
    config = make_config(make_model(tmp_path / "media"), **arguments)
    identity = BlockIdentity(config, None, make_layout(block_tokens=16), fleet.agent.socket)
    request = engine.new_request(prompt)
    plain = list(request.block_hashes)
    request.mm_features = [MultiModalFeatureSpec(None, "image", "ab" * 32, PlaceholderRange(offset=40, length=8))]
    identity.on_new_request(request)
    assert list(filter(identity.shares, request.block_hashes)) == (plain if front_end == "python" else plain[:2])


@pytest.mark.parametrize("check", ["adapter_loads", "request_hook"])
def test_changed_vllm_serves_without_sharing(fleet, monkeypatch, check):
    prompt, reported = fleet.stored_by(fleet.start()), []
    monkeypatch.setattr(SharingNotice, "disable", lambda self, name, detail: reported.append(name))
    if check == "adapter_loads":
        monkeypatch.setattr(LRUCacheWorkerLoRAManager, "add_adapter", lambda self, adapter: True)
    else:
        monkeypatch.setattr(BlockIdentity, "on_new_request", lambda self, request: None)
    engine = fleet.start()
    assert engine.hit(new_prompt(), fleet.x) == engine.hit(prompt) == 0
    assert set(reported) == {check}


def test_request_that_ignores_its_new_hasher_fails_a_check(monkeypatch, agent):
    def update(request):
        request.block_hashes.extend(vars(request).setdefault("first_hasher", request._block_hasher)(request))

    monkeypatch.setattr(Request, "update_block_hashes", update)
    with pytest.raises(CheckFailed, match="block_hashes"):
        BlockIdentity(None, None, make_layout(), agent.socket)
