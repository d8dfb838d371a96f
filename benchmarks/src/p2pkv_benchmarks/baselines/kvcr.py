"""Benchmark baseline for KVCR, a third-party KV cache system, over NIXL.

A source process holds the blocks in KVCR's DRAM tier, and a reader process requests them. The benchmark uses KVCR's
fastest path: the source's progress thread finds a block in memory and writes it into the reader's registered buffer.
KVCR uses the installed NIXL with its own options.

The timed interval runs from the ``deliver`` call until ``poll_completed`` returns the result. KVCR requires a router
hint that names the source, and the hint is submitted before timing starts. The reader polls as often as it can without
starving KVCR's thread of the GIL.

KVCR enables NIXL's metadata listener, which listens on all interfaces while the benchmark runs.
"""

from __future__ import annotations

import select
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from p2pkv_benchmarks.baselines.child import (
    BaselineWorkload,
    HostBuffer,
    block,
    exit_unavailable,
    free_port,
    load,
    main,
    poll_until,
    serve,
)
from p2pkv_benchmarks.baselines.pair import Baseline
from p2pkv_benchmarks.harness.child import answer
from p2pkv_benchmarks.harness.raw_nixl import NETWORK

BASELINE: Final = Baseline(
    "kvcr", "kvcr", "nixl", "It needs NIXL and pyzmq, which `make rivals` installs too.", env=NETWORK, busy_waits=True
)
OPERATION_MS: Final = 600_000
"""KVCR's operation timeout in milliseconds.

The timeout is long because the benchmark pauses the source process between reads, and KVCR permanently fails a source
that times out.
"""
HOLDER_POLL_INTERVAL_S: Final = 0.001
HINT_ID: Final = "bench"


class KvcrNode:
    """A KVCR instance with a registered buffer of ``blocks`` blocks and an optional DRAM tier."""

    def __init__(self, name: str, host: str, shape: BaselineWorkload, blocks: int, tier_blocks: int = 0) -> None:
        api, config, self._types = load("kvcr.api"), load("kvcr.config"), load("kvcr.types")
        self._name = name
        self.memory = HostBuffer(blocks * shape.block_bytes)
        region = self._types.RegionDescriptor(addr=self.memory.address, size=shape.block_bytes, count=blocks)
        self._tier = HostBuffer(tier_blocks * shape.block_bytes) if tier_blocks else None
        tier = self._tier and config.LocalDramOptions(pools=[("", self._tier.address, len(self._tier.view))])
        listener = socket.create_server((host, 0))
        port = int(listener.getsockname()[1])
        control = load("kvcr.control_channels").ZmqPeerControlChannel(host, port, host)
        control.adopt_listener(listener.detach())
        self.endpoint = str(control.endpoint)
        self.kvcr = api.KVCR(
            config.KVCRConfig(
                nixl_agent_name=name,
                pool_layouts=[("", shape.block_bytes)],
                operation_timeout_ms=OPERATION_MS,
                abandon_timeout_ms=2 * OPERATION_MS,
                nixl_listen_port=free_port(""),
            ),
            api.KVCRBindings(
                request_pin=lambda keys: 0,
                poll_pin_results=lambda: (),
                release_pin=lambda handle: True,
                framework_control=control,
            ),
            config.KVCRBackendConfigs(framework_regions=[region], local_dram=tier),
        )

    def slot_ref(self, index: int) -> list[Any]:
        """Return KVCR's reference to slot ``index`` of the registered buffer."""
        return [self._types.MemoryRef(end_point_name=self._name, element_index=index)]

    def wait(self, operation: int) -> bool:
        """Poll until a KVCR operation completes, and return whether all its entries succeeded."""
        [entries] = poll_until(
            lambda: [entries for handle, entries in self.kvcr.poll_completed() if handle == operation]
        )
        return all(entry.success for entry in entries.values())


def holder(host: str, shape: BaselineWorkload) -> None:
    """Run the holder process: deposit the blocks in KVCR, then poll KVCR as an engine would until standard input
    closes.
    """
    agent = KvcrNode("bench-holder", host, shape, 1, shape.ring_blocks)
    for number in range(shape.ring_blocks):
        agent.memory.view[:] = block(shape.block_bytes, number)
        if not agent.wait(agent.kvcr.deposit({key_of(number): agent.slot_ref(0)})):
            exit_unavailable("a deposit failed")
    answer(agent.endpoint)
    while not select.select([sys.stdin], [], [], HOLDER_POLL_INTERVAL_S)[0]:
        list(agent.kvcr.poll_completed())


def reader(host: str, shape: BaselineWorkload, endpoint: str) -> None:
    """Run the reader process of the KVCR benchmark, which times block reads from the process that holds the blocks."""
    agent = KvcrNode("bench-reader", host, shape, shape.batch)
    kvcr = agent.kvcr
    keys = [key_of(number) for number in range(shape.ring_blocks)]
    slot_refs = [agent.slot_ref(i) for i in range(shape.batch)]
    hint = hint_of(endpoint, shape.ring_blocks)
    kvcr.submit_hint(hint, HINT_ID)

    def read(numbers: Sequence[int]) -> bool:
        blocks = {keys[number]: slot_refs[i] for i, number in enumerate(numbers)}
        if agent.wait(kvcr.deliver(blocks, HINT_ID)):
            return True
        kvcr.discard_hint(HINT_ID)  # KVCR treats the hint as failed from now on
        kvcr.submit_hint(hint, HINT_ID)
        return False

    serve(shape, agent.memory, read)


def hint_of(endpoint: str, blocks: int) -> Mapping[str, object]:
    """Build the router hint that tells KVCR which endpoint holds the blocks."""
    payload = {"source_control_endpoint": endpoint, "block_hashes": list(range(blocks))}
    action = {"action_type": "kv.fetch", "action_version": "1.0", "payload": payload}
    return {"protocol_version": "0.1", "actions": [action]}


def key_of(number: int) -> bytes:
    """Return the key of block ``number``."""
    return number.to_bytes(8, "big")


if __name__ == "__main__":
    main("kvcr", holder, reader)
