"""A real multimodal engine with the documented connector option trusts its clients no more than one without it."""

import base64
import io
import json
import urllib.error
import urllib.request

import numpy as np
import pytest

from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.model import make_model
from tests.e2e.newest import PYTHON, README_LINE

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

HIDDEN = 256
IMAGE_TOKENS = 16
WITHOUT_TORCHVISION = """import sys, unittest.mock
sys.modules["transformers.models.pixtral.image_processing_pixtral"] = unittest.mock.MagicMock()
"""


def add_vision_tower(model):
    """Turn a text model's folder into that of a LLaVA model, which needs ``--load-format dummy``."""
    tokenizer = json.loads((model / "tokenizer.json").read_text())
    image_token = len(tokenizer["model"]["vocab"])
    tokenizer["added_tokens"].append(tokenizer["added_tokens"][0] | {"id": image_token, "content": "<image>"})
    text = json.loads((model / "config.json").read_text())
    text |= {"vocab_size": image_token + 64, "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3"}
    vision = {
        "model_type": "clip_vision_model", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2,
        "num_attention_heads": 1, "image_size": 56, "patch_size": 14,
    }  # fmt: skip
    files = {
        "tokenizer.json": tokenizer,
        "config.json": {
            "architectures": ["LlavaForConditionalGeneration"], "model_type": "llava", "text_config": text,
            "vision_config": vision, "image_token_index": image_token, "image_seq_length": IMAGE_TOKENS,
        },
        "preprocessor_config.json": {
            "image_processor_type": "CLIPImageProcessor", "processor_class": "LlavaProcessor",
            "size": {"shortest_edge": 56}, "crop_size": {"height": 56, "width": 56},
        },
        "processor_config.json": {
            "processor_class": "LlavaProcessor", "image_token": "<image>", "patch_size": 14,
            "num_additional_image_tokens": 1, "vision_feature_select_strategy": "default",
        },
    }  # fmt: skip
    for name, content in files.items():
        (model / name).write_text(json.dumps(content))
    (model / "sitecustomize.py").write_text(WITHOUT_TORCHVISION)


def chat(replica, content, **fields):
    """Return the status and the body of a chat completion."""
    body = {"model": "demo", "max_tokens": 1, "messages": [{"role": "user", "content": content}], **fields}
    url = f"{replica.url}/v1/chat/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
    try:
        with urllib.request.urlopen(request, timeout=120) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.skipif(not PYTHON.exists(), reason="NO NEWEST VLLM: run `make vllm-newest`")
def test_embeddings_are_refused_and_token_ids_are_ignored(tmp_path):
    shape = ["--layers", "2", "--hidden", str(HIDDEN), "--intermediate", "512", "--heads", "4", "--kv-heads", "2"]
    model = make_model(PYTHON, tmp_path / "model", arguments=shape)
    add_vision_tower(model)
    flags = ["--kv-transfer-config", README_LINE, "--load-format", "dummy", "--skip-mm-profiling"]
    with Cluster(PYTHON, model, "tcp", threads=1, gpu=False) as cluster:
        cluster.start_agents(1)
        variables = {"P2PKV_SOCKET": cluster.agents[0].socket, "PYTHONPATH": str(model)}
        replica = cluster.start_replica(None, name="replica", flags=flags, variables=variables)
        cluster.wait_for(replica)

        tensor = io.BytesIO()
        np.save(tensor, np.ones((IMAGE_TOKENS, HIDDEN), np.float32))
        embeddings = {"type": "image_embeds", "image_embeds": base64.b64encode(tensor.getvalue()).decode()}
        status, refusal = chat(replica, [embeddings, {"type": "text", "text": "hello"}])
        assert status >= 400 and "enable-mm-embeds" in str(refusal)

        _, rendered = chat(replica, "hello")
        _, forwarded = chat(replica, "hello", kv_transfer_params={"prompt_token_ids": [5] * 200})
        assert forwarded["usage"]["prompt_tokens"] == rendered["usage"]["prompt_tokens"]
