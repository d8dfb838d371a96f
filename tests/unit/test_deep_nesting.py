"""Readers of YAML and JSON give their normal result or error for deeply nested input."""

import contextlib
import struct

import pytest

from p2pkv.cli import main
from p2pkv.config import load
from p2pkv.connectors.identity.files import hub
from p2pkv.connectors.identity.weights import tensors_of
from p2pkv.errors import ConfigError
from p2pkv.scheduler.policy.config_file import read_policy
from p2pkv_benchmarks.replicas.model import token_bytes
from tests.nesting import QUICK_DEPTHS, nested_values

pytestmark = [pytest.mark.deep]

MANIFEST = """\
apiVersion: apps/v1
kind: Deployment
metadata: {name: vllm, annotations: %s}
spec:
  template:
    spec:
      containers:
      - {name: vllm, image: vllm/vllm-openai, command: [vllm, serve, some/model%s]}
"""
POLICY = "apiVersion: llm-d.ai/v1\nkind: EndpointPickerConfig\nplugins: [{type: %s, parameters: {%s: @}}]"


def value_parameter(value):
    is_quick = value in nested_values(QUICK_DEPTHS)
    return pytest.param(value, marks=() if is_quick else pytest.mark.long)


VALUES = [value_parameter(value) for value in nested_values()]


@pytest.fixture(params=VALUES, ids=lambda value: f"{value[0]}{value.count(value[0])}")
def value(request):
    return request.param


@pytest.mark.parametrize(
    ("command", "template"),
    [
        ("connect --image example/p2pkv:1", MANIFEST % ("@", "")),
        ("connect --image example/p2pkv:1", MANIFEST % ("{}", """, --kv-transfer-config, '{"a": @}'""")),
        ("sim --replay", '{"rows": [{"case": @}]}'),
        ("sim-cache --trace", '{"timestamp": 0, "hash_ids": @}'),
    ],
    ids=["manifest", "argument", "report", "trace"],
)
def test_command_prints_no_traceback(tmp_path, capsys, command, template, value):
    path = tmp_path / "input"
    path.write_text(template.replace("@", value))
    with pytest.raises(SystemExit) as ended:
        main([*command.split(), str(path)])
    assert ended.value.code in (0, 2) and "Traceback" not in capsys.readouterr().err


def test_settings_file_is_rejected(tmp_path, value):
    path = tmp_path / "p2pkv.yaml"
    path.write_text(f"peer: {{seeds: {value}}}")
    with pytest.raises(ConfigError):
        load(path, environ={})


def test_policy_is_read_or_rejected(tmp_path, value):
    path = tmp_path / "policy.yaml"
    path.write_text((POLICY % ("queue-scorer", "extra")).replace("@", value))
    with contextlib.suppress(ConfigError):
        read_policy(str(path))


def test_model_configuration_is_rejected(tmp_path, value):
    (tmp_path / "config.json").write_text(f'{{"head_dim": {value}}}')
    with pytest.raises(ConfigError):
        token_bytes(tmp_path)


def test_safetensors_header_makes_the_file_opaque(tmp_path, value):
    path = tmp_path / "model.safetensors"
    path.write_bytes(struct.pack("<Q", len(value)) + value.encode())
    assert tensors_of(path, path.name) == []


def test_hub_tree_lists_no_files(tmp_path, value):
    commit = "0" * 40
    repository = tmp_path / "models--some--model"
    (repository / "trees").mkdir(parents=True)
    (repository / "trees" / f"{commit}.json").write_text(value)
    assert hub.listed_files(repository / "snapshots" / commit) == {}
