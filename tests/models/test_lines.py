"""Checks that the docs show one command line per connector, which the model matrix then tests."""

from __future__ import annotations

import json

from tests.unit.docs.transfer_configs import transfer_configs


def test_all_pages_show_the_same_line_for_a_connector() -> None:
    lines = {json.dumps(json.loads(text), sort_keys=True) for _, text in transfer_configs()}
    assert sorted(json.loads(line)["kv_connector"] for line in lines) == ["P2PKVConnector", "P2PKVOffloadingConnector"]
