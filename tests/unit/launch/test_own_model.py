"""Tests for the demo with a user-supplied model."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from p2pkv_benchmarks.replicas.model import MODEL_TOKENS_MAX, context_tokens, make_model


@pytest.mark.parametrize(
    ("config", "tokens"),
    [
        ({"max_position_embeddings": 8_192}, 8_192),
        ({"text_config": {"max_position_embeddings": 4_096}}, 4_096),
        ({"max_position_embeddings": 1 << 20}, MODEL_TOKENS_MAX),
        ({}, MODEL_TOKENS_MAX),
    ],
)
def test_context_is_limited_to_the_models_maximum(tmp_path: Path, config: dict[str, object], tokens: int) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert context_tokens(tmp_path) == tokens


def test_sharded_model_is_used_unchanged(tmp_path: Path) -> None:
    for name in ("config.json", "model-00001-of-00002.safetensors", "model.safetensors.index.json"):
        (tmp_path / name).write_text("{}")
    assert make_model(Path(sys.executable), tmp_path) == tmp_path
