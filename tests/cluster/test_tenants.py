"""Tests that an engine can open only the caches of the tenants that are assigned to its user."""

from __future__ import annotations

import os

import pytest

from p2pkv.errors import InvalidArgument
from tests.cluster.agents import Cluster, make_layout
from tests.cluster.blocks import blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

SIZE = 4_096


def test_engine_uses_the_tenants_of_its_user_only(cluster: Cluster) -> None:
    me = os.geteuid()
    [bound] = cluster.start(settings={"engine.tenants": f"{me}=blue,{me}=default,{me + 1}=red"})
    [other] = cluster.start(settings={"engine.tenants": f"{me + 1}=default"})
    keys = new_keys(2)
    for tenant in ("blue", ""):
        assert all(bound.open(make_layout(SIZE, tenant=tenant)).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    with pytest.raises(InvalidArgument, match="tenant=red"):
        bound.open(make_layout(SIZE, tenant="red"))
    with pytest.raises(InvalidArgument, match="tenant=default"):
        other.open(make_layout(SIZE))
