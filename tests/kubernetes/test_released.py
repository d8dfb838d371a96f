"""Upgrade from the chart, agents and clients of 1.5.0, and roll back."""

from __future__ import annotations

import contextlib

import pytest

from tests.kubernetes.engines import Engines
from tests.kubernetes.kube import MIB, Kube
from tests.kubernetes.nodes import SMALL_FILES_BYTES, Nodes
from tests.kubernetes.release import CAPACITY_BLOCKS, Release
from tests.upgrade.releases import extract


def test_upgrade_from_1_5_0_keeps_blocks_without_a_second_arena(kube: Kube, release: Release, nodes: Nodes) -> None:
    release.install({"image.tag": "released"}, chart=extract("1.5.0") / "helm" / "p2pkv")
    with (
        contextlib.closing(Engines(kube, image="p2pkv:released", tag="released")) as engines,
        nodes.watch_memory(),
        nodes.reserve_memory("neighbor", spare_bytes=0),
    ):
        before = engines.fill()
        release.upgrade({"image.tag": "next"})
        assert len(before & engines.read_filled()) >= 0.99 * len(before)
        engines.assert_sharing("upgraded")

        release.rollback()
        engines.assert_sharing("rolled-back")
        assert nodes.shared_bytes(peak=True) == pytest.approx([CAPACITY_BLOCKS * MIB] * 2, abs=SMALL_FILES_BYTES)
