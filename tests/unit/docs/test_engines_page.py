"""Check the documented vLLM ``--kv-transfer-config`` values and the table of tier options."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from p2pkv.connectors.vllm.common.options import TierOptions
from tests.unit.docs.transfer_configs import transfer_configs

PAGE = Path(__file__).parents[3] / "docs" / "engines.md"
ROW = re.compile(r"^\| `(\w+)` \| `([^`]+)` \|", re.MULTILINE)


@pytest.mark.parametrize(("place", "text"), transfer_configs())
def test_a_config_that_is_shown_is_json_and_needs_no_sizes(place: str, text: str) -> None:
    config: dict[str, Any] = json.loads(text)
    assert config["kv_connector_module_path"] == "p2pkv.connectors.vllm"
    if config["kv_connector"] == "P2PKVConnector":
        assert config["kv_load_failure_policy"] == "recompute"
        return
    assert config["kv_connector"] == "P2PKVOffloadingConnector"
    assert "kv_connector_extra_config" not in config, "the same config must work for every model"


def test_every_option_of_the_tier_is_on_the_page_with_its_default() -> None:
    section = PAGE.read_text().partition("### The tier's options")[2].partition("\n### ")[0]
    shown = {name: json.loads(default) for name, default in ROW.findall(section)}
    assert shown == {name: getattr(TierOptions(), name) for name in TierOptions.__struct_fields__}
