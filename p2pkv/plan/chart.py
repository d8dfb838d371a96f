"""Writes a plan as values for the Helm chart."""

from __future__ import annotations

from typing import Any, Final

import yaml

from p2pkv.plan.fleet import Engine, Fleet
from p2pkv.plan.quantities import format_gib
from p2pkv.plan.sizing import INDEX_BYTES, Plan

HEADER: Final = "# Written by p2pkv plan. Use these values in place of an engine's preset, and add image.repository.\n"
LINK_CORES: Final = 8
"""Enough for 100 Gb/s of TCP in both directions, and for saves."""
DISKS_PER_CORE: Final = 2
"""A core verifies the checksums of about two NVMe drives."""


def values(plan: Plan, fleet: Fleet) -> str:
    """Return a values file. Apart from the sizes, it agrees with the chart's presets."""
    disks = fleet.node.disks
    config: dict[str, Any] = {
        "store": {"capacity": format_gib(plan.arena_bytes)},
        "peer": {"index_budget": format_gib(INDEX_BYTES)},
    }
    if disks:
        config["disk"] = {"path": list(disks), "capacity": format_gib(plan.disk_bytes // len(disks))}
    if fleet.engine is Engine.SGLANG:  # its pages are smaller, so more are in flight
        config["engine"] = {"in_flight_max": 1024}
        config["store"]["leases_max"] = 262_144
    document: dict[str, Any] = {
        "config": config,
        "memoryOverhead": format_gib(plan.overhead_bytes),
        "resources": {"requests": {"cpu": str(LINK_CORES + len(disks) // DISKS_PER_CORE)}},
        "gpuNodesOnly": True,
    }
    if fleet.node.is_arm:
        # The list replaces the chart's default, so it repeats the GPUs' taints.
        gpu_tolerations = [{"key": key, "operator": "Exists"} for key in ("nvidia.com/gpu", "amd.com/gpu")]
        document["tolerations"] = [*gpu_tolerations, _arm_toleration()]
        document["router"] = {"tolerations": [_arm_toleration()]}
    return HEADER + yaml.safe_dump(document, sort_keys=False)


def _arm_toleration() -> dict[str, str]:
    return {"key": "kubernetes.io/arch", "value": "arm64", "effect": "NoSchedule"}
