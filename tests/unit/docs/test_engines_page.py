"""Check the documented vLLM ``--kv-transfer-config`` values and the tables of options and causes."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from p2pkv.connectors.vllm.common.options import CommonOptions
from tests.unit.docs.transfer_configs import transfer_configs

PAGE = Path(__file__).parents[3] / "docs" / "engines.md"
ROW = re.compile(r"^\| `(\w+)` \| `([^`]+)` \|", re.MULTILINE)


@pytest.mark.parametrize(("place", "text"), transfer_configs())
def test_a_config_that_is_shown_is_the_short_line(place: str, text: str) -> None:
    config: dict[str, Any] = json.loads(text)
    connector = "P2PKVOffloadingConnector" if place == "offloading-connector.md" else "P2PKVConnector"
    assert config == {"kv_connector": connector, "kv_role": "kv_both"}


def test_the_first_run_on_gpus_adds_only_valid_options_to_the_short_line() -> None:
    [text] = re.findall(r"^config='(.*)'$", PAGE.with_name("gpu.md").read_text(), re.MULTILINE)
    config = json.loads(text)
    assert not CommonOptions(**config.pop("kv_connector_extra_config")).cost_aware
    assert config == {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}


def test_every_common_option_is_on_the_page_with_its_default() -> None:
    section = PAGE.read_text().partition("## Options")[2].partition("\n## ")[0]
    shown = {name: json.loads(default) for name, default in ROW.findall(section)}
    assert shown == {name: getattr(CommonOptions(), name) for name in CommonOptions.__struct_fields__}


def test_every_cause_of_verify_is_on_the_page() -> None:
    code = "".join(path.read_text() for path in (PAGE.parents[1] / "p2pkv/cli/verification").glob("*.py"))
    names = set(re.findall(r'Cause\(\s*"([a-z-]+)"', code))
    assert len(names) > 10 and [name for name in names if f"`{name}`" not in PAGE.read_text()] == []
