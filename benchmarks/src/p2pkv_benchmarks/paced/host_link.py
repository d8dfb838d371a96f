"""The PCIe link between a simulated GPU and host memory, which every cache's copies share."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from p2pkv_benchmarks.harness.page_copies import Runs, copy_on_host, device
from p2pkv_benchmarks.node.simulated.hardware import Channel, sleep_until


class HostLink:
    """A link with a queue for each direction. ``gpu_addresses`` are those of the engine's KV cache."""

    def __init__(self, bytes_per_s: float, gpu_addresses: range) -> None:
        self.to_gpu = Channel(bytes_per_s)
        self.to_host = Channel(bytes_per_s)
        self._gpu_addresses = gpu_addresses

    def copy(self, runs: Runs) -> None:
        """Copy rows of (destination, source, length), which all have one direction, at the link's speed."""
        if not len(runs):
            return
        is_load = int(runs[0, 0]) in self._gpu_addresses
        channel = self.to_gpu if is_load else self.to_host
        ends_at = channel.enqueue(int(runs[:, 2].sum()), time.monotonic())
        copy_on_host(runs)
        sleep_until(ends_at)

    def attach(self, connector: str) -> None:
        """Send the copies of a vLLM connector in this process over the link."""
        if connector == "P2PKVConnector":
            patch.object(device, "copy_on_host", self.copy).start()
        elif connector in ("OffloadingConnector", "P2PKVOffloadingConnector"):
            patch("p2pkv.connectors.vllm_cpu.copy_on_host", self.copy).start()
            patch("p2pkv_benchmarks.paced.canonical_offload.copy_on_host", self.copy).start()
        elif connector == "MooncakeStoreConnector":
            from vllm.distributed.kv_transfer.kv_connector.v1.mooncake_store.store_service import MooncakeStoreService

            MooncakeStoreService.get = _overlapped(MooncakeStoreService.get, self.to_gpu)
            MooncakeStoreService.put = _overlapped(MooncakeStoreService.put, self.to_host)


def _overlapped(transfer: Callable[..., list[int]], channel: Channel) -> Callable[..., list[int]]:
    """Make a transfer of Mooncake use the link and the network at the same time, as GPUDirect RDMA does."""

    def paced(service: Any, keys: list[str], addresses: Any, sizes: list[list[int]], *options: Any) -> list[int]:
        ends_at = channel.enqueue(sum(map(sum, sizes)), time.monotonic())
        results = transfer(service, keys, addresses, sizes, *options)
        sleep_until(ends_at)
        return results

    return paced
