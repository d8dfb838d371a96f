"""An engine's identity covers its files as vLLM loaded them, and what its workers run on, with both connectors."""

import copy
import functools
import hashlib
import json
import os
import random
import shutil
import subprocess
import warnings
from types import SimpleNamespace

import numpy as np
import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from PIL import Image
    from vllm import EngineArgs, SamplingParams
    from vllm.config import AuxOutputConfig, SpeculativeConfig
    from vllm.config.multimodal import MultiModalConfig
    from vllm.distributed.aux_output_connector import connector as aux
    from vllm.model_executor.layers.mamba.abstract import MambaBase
    from vllm.multimodal.media import MediaWithBytes
    from vllm.multimodal.parse import MultiModalDataParser
    from vllm.multimodal.processing.inputs import ProcessorInputs

    from p2pkv.connectors.vllm.common import engine_identity, loaded_files, media_hashes
    from p2pkv.connectors.vllm.common.layout import CommonFields
    from tests.vllm.adapter_engine import ARCHITECTURE, Paged, Tier
    from tests.vllm.engine import make_config, make_model

from p2pkv.connectors import plugin
from p2pkv.connectors.identity.files import content
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.link.notice import SharingNotice
from tests.cluster.agents import Cluster, eventually
from tests.unit.connectors.weight_files import unfinished_hashing

pytestmark = pytest.mark.filterwarnings("ignore")
ALL = 160


@pytest.fixture(scope="module")
def agent():
    with Cluster() as cluster:
        yield cluster.launch().ready()


@pytest.fixture(params=[Paged, Tier])
def fleet(request, agent, tmp_path):
    """A copy of a model whose original has stored a prompt, and a function that returns a new engine's hit."""
    original = make_model(tmp_path, "original", architectures=[ARCHITECTURE])
    (original / "processor_config.json").write_text('{"image_mean": 0.4}')
    prompt, mount, engines = random.Random(0).choices(range(2, 128), k=ALL + 5), tmp_path / "mount", []

    def hit(model):
        mount.unlink(missing_ok=True)
        mount.symlink_to(model)
        engines.append(request.param(mount, agent.socket))
        return engines[-1].hit(prompt)

    def is_stored(tokens):
        _, body = agent.http("/query", body=json.dumps({"model": str(mount), "token_ids": tokens}).encode())
        return ALL in [each["longest_matched"] for nodes in json.loads(body).values() for each in nodes.values()]

    assert hit(original) == 0
    eventually(lambda: is_stored(prompt), 30)
    yield SimpleNamespace(
        copy=shutil.copytree(original, tmp_path / "copy"), hit=hit, is_stored=is_stored, engines=engines
    )
    for engine in engines:
        engine.close()


def test_a_copy_shares_until_its_processor_differs(fleet):
    assert fleet.hit(fleet.copy) == ALL
    (fleet.copy / "processor_config.json").write_text('{"image_mean": 0.5}')
    assert fleet.hit(fleet.copy) == 0


def reported_checks(agent):
    return [check for check in ("weights_unread", "files_changed") if check.encode() in agent.http("/v1/status")[1]]


def test_an_engine_serves_while_it_hashes_its_weights_and_shares_afterwards(fleet, agent):
    earlier_prompt = random.Random(1).choices(range(2, 128), k=ALL + 5)
    original = fleet.engines[0]
    original.hit(later_prompt := random.Random(2).choices(range(2, 128), k=ALL + 5))
    with unfinished_hashing():
        assert fleet.hit(fleet.copy) == 0
        engine = fleet.engines[-1]
        engine.hit(earlier_prompt)
        eventually(lambda: reported_checks(agent) == ["weights_unread"], 30)
    eventually(lambda: not reported_checks(agent), 30)  # although the engine is idle
    engine.hit([1])
    eventually(lambda: "own-" not in repr(open_layouts(engine) or "own-"), 30)
    eventually(lambda: fleet.is_stored(later_prompt), 30)
    assert engine.hit(later_prompt) == ALL
    if isinstance(engine, Paged):
        engine.hit(earlier_prompt)
        eventually(lambda: fleet.is_stored(earlier_prompt), 30)
        assert original.hit(earlier_prompt) == ALL


def open_layouts(engine):
    if isinstance(engine, Tier):
        return engine.tier.layouts
    pool = engine.scheduler.connector._scheduler.pool
    return pool.connection and pool.layouts


def test_weights_that_change_while_they_are_hashed_are_not_shared(fleet, agent, tmp_path):
    incoming = (fleet.copy / "model.safetensors").rename(tmp_path / "incoming")
    shutil.copy(make_model(tmp_path, seed=1) / "model.safetensors", fleet.copy)
    fleet.engines[0].hit(later_prompt := random.Random(2).choices(range(2, 128), k=ALL + 5))
    with unfinished_hashing():
        assert fleet.hit(fleet.copy) == 0
        incoming.rename(fleet.copy / "model.safetensors")
    eventually(lambda: reported_checks(agent) == ["files_changed"], 30)
    assert fleet.engines[-1].hit(later_prompt) == 0
    assert reported_checks(agent) == ["files_changed"]


def test_weights_that_are_replaced_during_the_start_are_not_shared(fleet, monkeypatch, tmp_path):
    incoming = (fleet.copy / "model.safetensors").rename(tmp_path / "incoming")
    shutil.copy(make_model(tmp_path, seed=1) / "model.safetensors", fleet.copy)
    checks, identify = [], engine_identity.identify

    def replace_and_identify(*arguments):  # vLLM has loaded the weights by now
        incoming.rename(fleet.copy / "model.safetensors")
        return identify(*arguments)

    monkeypatch.setattr(engine_identity, "identify", replace_and_identify)
    monkeypatch.setattr(SharingNotice, "disable", lambda self, check, detail: checks.append(check))
    assert fleet.hit(fleet.copy) == 0
    assert checks == ["files_changed"]


def test_a_chmod_during_the_start_does_not_end_sharing(fleet, monkeypatch):
    identify = engine_identity.identify

    def chmod_and_identify(*arguments):
        subprocess.run(["chmod", "-R", "a+rX", fleet.copy], check=True)
        return identify(*arguments)

    monkeypatch.setattr(engine_identity, "identify", chmod_and_identify)
    assert fleet.hit(fleet.copy) == ALL


def test_an_engine_whose_weights_are_not_found_serves_without_sharing(fleet, monkeypatch):
    checks = []
    monkeypatch.setattr(content, "_weight_files", lambda listing: (set(), set()))
    monkeypatch.setattr(SharingNotice, "disable", lambda self, check, detail: checks.append(check))
    assert fleet.hit(fleet.copy) == 0
    assert checks == ["weights_unknown"]


def test_another_gpu_generation_does_not_share(fleet, monkeypatch):
    monkeypatch.setattr(engine_identity, "_architecture", lambda: "sm100")
    assert fleet.hit(fleet.copy) == 0


@pytest.mark.parametrize("delivery", [{}, {"object_key_prefix": "run"}])
def test_an_engine_that_returns_routed_experts_loads_no_block_without_them(fleet, monkeypatch, delivery):
    if not all(hasattr(AuxOutputConfig, name) for name in delivery):
        pytest.skip("this vLLM returns routed experts only inline")
    create = EngineArgs.create_engine_config

    def create_with_experts(given):
        config = create(given)
        config.aux_output_config = AuxOutputConfig(enable_return_routed_experts=True, **delivery)
        return config

    # The simulated workers have no experts, so only vLLM's scheduler takes part.
    monkeypatch.setattr(EngineArgs, "create_engine_config", create_with_experts)
    monkeypatch.setattr(aux, "retained_objects", lambda *_: (64, 0), raising=False)
    for kind in (aux.AuxOutputSchedulerConnector, *aux.AuxOutputSchedulerConnector.__subclasses__()):
        monkeypatch.setattr(kind, "take_output", lambda *_: None)
    checks = []
    monkeypatch.setattr(SharingNotice, "disable", lambda self, check, detail: checks.append(check))
    assert fleet.hit(fleet.copy) == 0
    assert checks == (["token_records"] if engine_identity.vllm_version.startswith(("0.31", "0.32")) else [])


def test_a_request_for_prompt_logprobs_loads_nothing(fleet, monkeypatch):
    monkeypatch.setattr(
        "tests.vllm.adapter_engine.SamplingParams", functools.partial(SamplingParams, prompt_logprobs=1)
    )
    assert fleet.hit(fleet.copy) == 0


def items(config, *workers):
    """Return the items of an engine's format. ``workers`` are functions that make an RPC in one worker each."""
    call = SimpleNamespace(call=lambda *arguments: [each(*arguments) for each in workers]) if workers else None
    fields = CommonFields(config, call, None, None, "").fields
    return dict(each.split("=", 1) for each in fields["engine_format"].split("/")[1:])


def worker(backend="FLASH_ATTN", **model):
    layer = SimpleNamespace(get_attn_backend=lambda: SimpleNamespace(get_name=lambda: backend))
    config = SimpleNamespace(compilation_config=SimpleNamespace(static_forward_context={"layer": layer}))
    process = SimpleNamespace(vllm_config=config, get_model=lambda: SimpleNamespace(**model))
    return lambda function: function(process)


def test_the_selected_backend_counts_but_not_the_number_of_workers(tmp_path):
    config = make_config(make_model(tmp_path))
    assert items(config, worker("FLASHINFER"))["attention"] == "FLASHINFER"
    assert items(config, worker()) == items(config, worker(), worker())
    assert items(config, worker(), worker("FLASHINFER")) != items(config, worker("FLASHINFER"), worker())


def test_only_workers_ask_for_the_gpu(tmp_path, monkeypatch):
    config, capabilities = make_config(make_model(tmp_path)), []
    gpu = SimpleNamespace(is_cpu=lambda: False, get_device_capability=capabilities.pop)
    monkeypatch.setattr(engine_identity, "current_platform", gpu)
    monkeypatch.setattr(engine_identity, "gpu_architecture", str)
    capabilities.append(SimpleNamespace(major=10, minor=0))
    assert items(config, worker())["gpu"] == "sm100"


def test_a_worker_that_hides_its_backends_fails_a_check(tmp_path):
    hiding = type("Worker", (), {"__module__": "vllm.v1.worker"})()
    with pytest.raises(CheckFailed, match="worker_facts"):
        items(make_config(make_model(tmp_path)), lambda function: function(hiding))


def test_variables_count_unless_they_are_harmless(tmp_path, monkeypatch):
    config = make_config(make_model(tmp_path))
    before = items(config)
    for name in ("VLLM_HOST_IP", "VLLM_API_KEY", "VLLM_USE_RUST_FRONTEND", "VLLM_SERVICE_PORT_HTTP"):
        monkeypatch.setenv(name, "1")
    monkeypatch.setenv("VLLM_SSM_CONV_STATE_LAYOUT", "DS")
    assert items(config) == before | {"VLLM_SSM_CONV_STATE_LAYOUT": "DS"}


@pytest.mark.parametrize("has_state", [False, True])
def test_the_layout_of_recurrent_state_counts_only_for_models_with_such_state(tmp_path, monkeypatch, has_state):
    config = make_config(make_model(tmp_path))
    monkeypatch.delenv("VLLM_SSM_CONV_STATE_LAYOUT", raising=False)  # vLLM may have set it for an earlier test
    layers = {"attention": SimpleNamespace()}
    if has_state:
        layers["state"] = SimpleNamespace(get_state_shape=MambaBase.get_state_shape)
    compilation = SimpleNamespace(static_forward_context=layers)
    process = SimpleNamespace(vllm_config=SimpleNamespace(compilation_config=compilation))
    before = items(config, lambda function: function(process))
    monkeypatch.setenv("VLLM_SSM_CONV_STATE_LAYOUT", "DS")
    assert (items(config, lambda function: function(process)) != before) == has_state


def test_secondary_weights_count(tmp_path):
    towers = [make_model(tmp_path / str(seed), seed=seed) for seed in (1, 2)]
    config = make_config(make_model(tmp_path))
    one, other = (worker(secondary_weights=[SimpleNamespace(model_or_path=it, revision=None)]) for it in towers)
    assert items(config, one) != items(config, other)


def test_a_file_that_a_setting_names_counts_by_content(tmp_path):
    def having(name, scale):
        (tmp_path / name).write_text(scale)
        config = make_config(make_model(tmp_path))
        config.model_config.multimodal_config = MultiModalConfig()
        config.model_config.multimodal_config.mm_encoder_fp8_scale_path = str(tmp_path / name)
        return items(config)

    assert having("a.json", "1") == having("b.json", "1") != having("a.json", "2")


def test_a_draft_model_counts_by_content(tmp_path):
    model = make_model(tmp_path)

    def having(draft):
        config = make_config(model)  # which refuses a drafter on some CPUs
        targets = {"target_model_config": config.model_config, "target_parallel_config": config.parallel_config}
        config.speculative_config = SpeculativeConfig(
            model=str(draft), method="draft_model", num_speculative_tokens=1, **targets
        )
        return config

    one, same, config = (having(make_model(tmp_path / name, seed=int(name == "c"))) for name in "abc")
    assert items(one) == items(same) != items(config)
    config.speculative_config.draft_model_config.model = "org/not-in-the-cache"
    with pytest.raises(CheckFailed, match="weights_unknown"):
        items(config)


def test_a_worker_on_another_host_reports_its_own_files(tmp_path, monkeypatch):
    here, there = tmp_path / "here", tmp_path / "there"  # a relative path stands for one mount point on two hosts
    make_model(here)
    monkeypatch.chdir(here)
    config = make_config("model")

    def started(seed):
        make_model(there, seed=seed)
        os.chdir(there)
        vllm_config = copy.deepcopy(config)
        plugin.register()
        os.chdir(here)

        def call(function, *arguments):
            with monkeypatch.context() as host:
                host.chdir(there)
                return function(SimpleNamespace(vllm_config=vllm_config), *arguments)

        return call

    assert items(config, started(seed=0)) == items(config)
    remote = started(seed=1)
    assert "worker_files" in items(config, remote)
    (there / "model/config.json").write_text("{}")
    with pytest.raises(CheckFailed, match="files_changed"):
        items(config, remote)


def test_the_identity_waits_for_the_hashes_of_other_hosts(tmp_path, monkeypatch):
    config = make_config(make_model(tmp_path))
    process = SimpleNamespace(vllm_config=config)
    calls = []

    def call(function, *arguments):
        calls.append(function)
        with monkeypatch.context() as host:
            host.setattr(engine_identity, "file_view", lambda: "another host")
            return [function(process, *arguments)]

    monkeypatch.setattr(engine_identity, "POLL_INTERVAL_S", 0)
    with unfinished_hashing():
        common = CommonFields(config, SimpleNamespace(call=call), None, None, "")
        assert not common.update(may_call_workers=True)
        assert common.fields["revision"].startswith("own-")
    assert calls.count(engine_identity.identify_files) == 1, "the workers are asked before this host has finished"
    eventually(lambda: common.update(may_call_workers=True), 30)
    assert common.fields == CommonFields(config, None, None, None, "").fields


def test_without_the_plugin_files_must_be_older_than_the_process(tmp_path):
    config = make_config(make_model(tmp_path))
    del config.model_config.p2pkv_records
    with pytest.raises(CheckFailed, match="files_changed"):
        items(config)


def test_an_engine_without_p2pkv_is_left_alone(tmp_path):
    assert not loaded_files.has_record(make_config(make_model(tmp_path), kv_transfer_config=None))


@pytest.fixture
def image_hash(monkeypatch):
    """Return a function that starts a front end, and returns the function with which it hashes an image."""
    monkeypatch.setattr(media_hashes, "has_media", lambda config: True)
    monkeypatch.setattr(media_hashes, "_names", {})

    def front_end(model, **arguments):
        path = make_config(model, **arguments).model_config.model

        def hash_of(color="red", **kwargs):
            images = MultiModalDataParser().parse_mm_data({"image": Image.new("RGB", (4, 4), color)})
            return ProcessorInputs([1], images, hf_processor_mm_kwargs=kwargs).get_mm_hashes(path, "sha256")["image"]

        return hash_of

    return front_end


def test_copies_of_a_model_give_an_image_the_same_hash(image_hash, tmp_path):
    one, other = image_hash(make_model(tmp_path / "a")), image_hash(make_model(tmp_path / "b"))
    renamed = image_hash(make_model(tmp_path, "renamed"), tier={"model": "model"})
    assert one() == other() == renamed()
    assert one() not in (other("blue"), other(size=2))


def test_the_options_with_which_frames_are_decoded_change_a_videos_hash(image_hash, tmp_path):
    image_hash(model := make_model(tmp_path))

    def hash_of(background):
        videos = MultiModalDataParser().parse_mm_data({"video": np.zeros((2, 4, 4, 3), np.uint8)})
        inputs = ProcessorInputs([1], videos, media_io_kwargs={"image": {"rgba_background_color": background}})
        return inputs.get_mm_hashes(str(model), "sha256")["video"]

    assert hash_of([0, 0, 0]) == hash_of([0, 0, 0]) != hash_of([255, 255, 255])


@pytest.mark.parametrize("arguments", [{}, {"size": 2}])
def test_only_a_uuid_that_is_the_contents_digest_is_trusted(image_hash, tmp_path, arguments):
    image_hash(model := make_model(tmp_path))
    image = MediaWithBytes(Image.new("RGB", (4, 4)), content := repr(arguments).encode())

    def hash_of(uuid, item):
        items = MultiModalDataParser().parse_mm_data({"image": [item]})
        inputs = ProcessorInputs([1], items, {"image": [uuid]}, hf_processor_mm_kwargs=arguments)
        return inputs.get_mm_hashes(str(model), "sha256")["image"][0]

    of_content, of_url = hashlib.sha256(content).hexdigest(), hashlib.sha256(b"latest.png").hexdigest()
    for uuid, trusted in (of_content, True), (of_url, False), ("photo", False):
        assert bool(media_hashes.MEDIA_DIGEST.fullmatch(found := hash_of(uuid, image))) is trusted
        assert hash_of(uuid, None) == found, "vLLM finds an omitted item in its cache"
    assert not media_hashes.MEDIA_DIGEST.fullmatch(hash_of(of_content, MediaWithBytes(image.media, b"other")))


def test_a_processor_that_is_read_again_after_a_change_gets_private_hashes(image_hash, tmp_path):
    one, other = image_hash(make_model(tmp_path / "a")), image_hash(make_model(tmp_path / "b"))
    assert one() == other()
    written = (tmp_path / "b/model/config.json").stat().st_ctime_ns
    file = tmp_path / "b/model/processor_config.json"
    eventually(lambda: file.write_text("{}") and file.stat().st_ctime_ns > written)
    assert one() == other(), "this processor was loaded before the change"
    assert one(size=2) != other(size=2)


def test_media_stay_shared_after_changes_that_no_processor_reads(image_hash, tmp_path):
    one = image_hash(make_model(tmp_path / "a"))
    other = image_hash(make_model(tmp_path / "b"))
    subprocess.run(["chmod", "-R", "g+w", tmp_path / "b"], check=True)
    (tmp_path / "b/model/model.safetensors").unlink()
    assert one(size=2) == other(size=2)
    shutil.rmtree(tmp_path / "b")
    make_model(tmp_path / "b", seed=1)
    assert one(size=3) == other(size=3)


def test_a_front_end_for_other_hosts_adds_its_own_files_to_the_hashes(image_hash, tmp_path):
    models = [make_model(tmp_path / name) for name in "abc"]
    (models[2] / "processor_config.json").write_text("{}")
    remote = {"data_parallel_size": 2, "data_parallel_size_local": 1, "data_parallel_address": "127.0.0.1"}
    one, same, other = (image_hash(each, **remote)() for each in models)
    assert one == same != other
