"""Breaks each of the tier's assumptions about vLLM. The engine must serve without sharing, and name the check."""

from __future__ import annotations

import importlib
import subprocess
import sys
import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler import OffloadingConnectorScheduler
    from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
    from vllm.v1.kv_offload.tiering import manager
    from vllm.v1.kv_offload.tiering.base import SecondaryTierManager

    from p2pkv.connectors.vllm.common import source_names
    from p2pkv.connectors.vllm.common.metrics import SHARING_DISABLED, STORE_BLOCKS
    from p2pkv.connectors.vllm.tier import internals, self_test
    from tests.vllm.offloading_cell import PROMPT, agents, cell  # noqa: F401

from tests.cluster.agents import eventually

pytestmark = pytest.mark.filterwarnings("ignore")


def ignore_patches(patch, cls, name):
    """Make vLLM call its own method, whatever p2pkv assigns to the instance."""
    patch.setattr(cls, name, property(getattr(cls, name).__get__, lambda self, value: None))


def lookup_bypasses_the_hook(patch):
    ignore_patches(patch, OffloadingConnectorScheduler, "_lookup")


def requests_bypass_the_hook(patch):
    ignore_patches(patch, OffloadingConnectorScheduler, "on_new_request")


def stores_bypass_the_hook(patch):
    ignore_patches(patch, manager.CPUPrimaryTierOffloadingManager, "prepare_store")


def window_scan_is_renamed(patch):
    patch.delattr(OffloadingConnectorScheduler, "_sliding_window_lookup")


def loads_never_start(patch):
    patch.setattr(manager.TieringOffloadingManager, "_flush_pending_promotions", lambda self: None)


def positions_are_not_recorded(patch):
    if internals.COMMITS_HITS:
        state = "vllm.distributed.kv_transfer.kv_connector.v1.offloading.state"
        patch.setattr(f"{state}._RequestKeyIndex.get_prefix_keys", lambda self, end: [])
    else:
        patch.setattr(internals.ReqContext, "set_offload_key_position", lambda self, key, end: None)


def tiers_cannot_create_stores(patch):
    name = "claim_hits" if internals.COMMITS_HITS else "create_store_job"
    patch.setattr(manager._SecondaryTierFacingParent, name, None)


def pool_is_private_memory(patch):
    create = SharedOffloadRegion.create_kv_memoryview
    patch.setattr(
        SharedOffloadRegion,
        "create_kv_memoryview",
        lambda self: memoryview(bytearray(view := create(self))).cast("B", view.shape),
    )


def scheduler_is_out_of_reach(patch):
    patch.setattr("p2pkv.connectors.vllm.common.introspection.FRAMES_MAX", 1)


def names_have_moved(patch):
    patch.setattr(source_names, "PACKAGE", source_names.PACKAGE / "v1")


def tiers_need_a_new_method(patch):
    def teleport(self): ...

    teleport.__isabstractmethod__ = True
    patch.setattr(SecondaryTierManager, "teleport", teleport, raising=False)
    patch.setattr(SecondaryTierManager, "__abstractmethods__", SecondaryTierManager.__abstractmethods__ | {"teleport"})
    package = importlib.import_module(self_test.__package__)
    for name in ("self_test", "manager"):  # the next engine imports them again
        patch.setattr(package, name, getattr(package, name))
        patch.delitem(sys.modules, f"{package.__name__}.{name}")


def status(agent):
    command = [sys.executable, "-m", "p2pkv.cli", "status", "--agent", f"127.0.0.1:{agent.http_port}"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(
    ("change", "check"),
    [
        (scheduler_is_out_of_reach, "engine_config"),
        (names_have_moved, "private_names"),
        (tiers_need_a_new_method, "tier_interface"),
        (requests_bypass_the_hook, "block_hashes"),
        (lookup_bypasses_the_hook, "load_plan"),
        (window_scan_is_renamed, "load_plan"),
        (loads_never_start, "load_plan"),
        (positions_are_not_recorded, "key_positions"),
        (stores_bypass_the_hook, "pool_pins"),
        (tiers_cannot_create_stores, "transfer_jobs"),
        (pool_is_private_memory, "shared_pool"),
    ],
)
def test_engine_serves_without_sharing_if_vllm_has_changed(cell, caplog, monkeypatch, change, check):
    cell.start(("full",)).cached_tokens(PROMPT)
    monkeypatch.setattr("p2pkv.connectors.link.notice.log.handlers", [caplog.handler])
    with pytest.MonkeyPatch.context() as patch:
        change(patch)
        engine = cell.start(("full",))
        engine.run()
        assert engine.gauges[SHARING_DISABLED, check] == 1
        assert f"the check {check} failed" in caplog.text
        assert [engine.cached_tokens(PROMPT) for _ in range(2)] == [0, 160]
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)
        assert engine.cached_tokens(PROMPT) == engine.counters[STORE_BLOCKS,] == 0


def test_status_names_the_failed_check(cell, monkeypatch):
    stores_bypass_the_hook(monkeypatch)
    cell.start(("full",), plain=True)
    eventually(lambda: "pool_pins" in status(cell.reader), 60)
