"""Tests of reading the subset of engines that a gateway allows for a request."""

from __future__ import annotations

import pytest
from envoy.service.ext_proc.v3 import external_processor_pb2 as ext

from p2pkv.scheduler.server.ext_proc import DESTINATION, SUBSET, _subset


@pytest.mark.parametrize("value", ["10.0.0.2:8000, 10.0.0.3:8000", ["10.0.0.2:8000", "10.0.0.3:8000"]])
def test_gateway_subset_hint_is_parsed(value: object) -> None:
    message = ext.ProcessingRequest()
    assert _subset(message) is None
    message.metadata_context.filter_metadata[SUBSET].update({f"{DESTINATION}-subset": value})
    assert _subset(message) == {"10.0.0.2:8000", "10.0.0.3:8000"}
    message.metadata_context.filter_metadata[SUBSET].update({f"{DESTINATION}-subset": []})
    assert _subset(message) == frozenset()
