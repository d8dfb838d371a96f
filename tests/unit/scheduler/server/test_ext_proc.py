"""Tests of Envoy's messages, and of reading the subset of engines that a gateway allows for a request."""

from __future__ import annotations

import pytest
from google.protobuf import descriptor_pool

from p2pkv.scheduler.server import envoy_messages as ext
from p2pkv.scheduler.server.ext_proc import DESTINATION, SUBSET, _subset


@pytest.mark.parametrize("value", ["10.0.0.2:8000, 10.0.0.3:8000", ["10.0.0.2:8000", "10.0.0.3:8000"]])
def test_gateway_subset_hint_is_parsed(value: object) -> None:
    message = ext.ProcessingRequest()
    assert _subset(message) is None
    message.metadata_context.filter_metadata[SUBSET].update({f"{DESTINATION}-subset": value})
    assert _subset(message) == {"10.0.0.2:8000", "10.0.0.3:8000"}
    message.metadata_context.filter_metadata[SUBSET].update({f"{DESTINATION}-subset": []})
    assert _subset(message) == frozenset()


def test_messages_stay_out_of_the_default_descriptor_pool() -> None:
    with pytest.raises(KeyError):
        descriptor_pool.Default().FindMessageTypeByName(ext.ProcessingRequest.DESCRIPTOR.full_name)


def test_body_mode_of_a_newer_envoy_is_named_by_its_number() -> None:
    assert [ext.BodySendMode.name_of(mode) for mode in (1, 99)] == ["STREAMED", "99"]
