"""Checks that every vLLM setting is classified by whether it affects KV values."""

from __future__ import annotations

import dataclasses
import warnings
from pathlib import Path
from typing import Any

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import vllm.config
    from vllm.config.multimodal import MultiModalConfig

    from p2pkv.connectors.vllm.common import config_fields as module
    from tests.vllm.engine import make_config, make_model

pytestmark = pytest.mark.filterwarnings("ignore")  # vLLM's own warnings, which vary by version


@pytest.mark.parametrize("kind", list(module.FIELDS))
def test_every_field_is_classified_once(kind: str) -> None:
    """When this fails for a new version: read what the field does, and put it into FIELDS."""
    configuration: Any = getattr(vllm.config, kind, MultiModalConfig)
    assert configuration.__name__ == kind
    rows = [name for names in module.FIELDS[kind].values() for name in names.split()]
    assert len(rows) == len(set(rows)), "a field stands in two rows"
    assert {field.name for field in dataclasses.fields(configuration)} - set(rows) == set()


def test_unclassified_field_affects_the_layout_once_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = make_model(tmp_path)
    fields = dict(module.FIELDS["ModelConfig"])
    fields[module.OUTPUT] = fields[module.OUTPUT].replace("seed", "")
    monkeypatch.setitem(module.FIELDS, "ModelConfig", fields)
    assert module.kv_affecting_settings(make_config(model)) == module.kv_affecting_settings(make_config(model, seed=0))
    assert module.kv_affecting_settings(make_config(model, seed=7))["seed"] == "7"
