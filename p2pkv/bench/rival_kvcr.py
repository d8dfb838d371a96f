"""KVCR over NIXL: a process whose own DRAM tier holds the ring, and one that has blocks delivered.

Its shortest path: the source's progress thread finds the block in KVCR's memory and writes it to the destination, which
is a registered buffer of the reader. The router's hint, without which KVCR gets nothing, has come before the call, and
the reader looks for the result as often as it can without keeping the interpreter's lock from KVCR's own thread. Timed
is ``deliver`` until ``poll_completed`` has its result. It runs over the NIXL that is installed, with KVCR's options.

NIXL's metadata listener, which KVCR switches on, listens on every interface while this runs.
"""

from __future__ import annotations

import select
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from p2pkv.bench.child import answer
from p2pkv.bench.raw_nixl import NETWORK
from p2pkv.bench.rival_child import Memory, Shape, block, cannot, free_port, load, main, serve, until
from p2pkv.bench.rival_pair import Rival

RIVAL: Final = Rival(
    "kvcr", "kvcr", "nixl", "It needs NIXL and pyzmq, which `make rivals` installs too.", env=NETWORK, spins=True
)
OPERATION_MS: Final = 600_000
"""A source that makes no progress for so long refuses everything for good, and ours is stopped while others start."""
HOLDER_LOOK_S: Final = 0.001
HINTED: Final = "bench"


class Agent:
    """In a child: KVCR with a registered buffer of so many blocks, and with a DRAM tier of its own where asked."""

    def __init__(self, name: str, host: str, shape: Shape, blocks: int, tier_blocks: int = 0) -> None:
        api, config, self._types = load("kvcr.api"), load("kvcr.config"), load("kvcr.types")
        self._name = name
        self.memory = Memory(blocks * shape.block_bytes)
        region = self._types.RegionDescriptor(addr=self.memory.address, size=shape.block_bytes, count=blocks)
        self._tier = Memory(tier_blocks * shape.block_bytes) if tier_blocks else None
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

    def place(self, index: int) -> list[Any]:
        """A block's place in the registered buffer."""
        return [self._types.MemoryRef(end_point_name=self._name, element_index=index)]

    def wait(self, operation: int) -> bool:
        """Look until an operation has ended; whether all of it went well."""
        [entries] = until(lambda: [entries for handle, entries in self.kvcr.poll_completed() if handle == operation])
        return all(entry.success for entry in entries.values())


def holder(host: str, shape: Shape) -> None:
    """Deposit the ring, and stay, looking after its KVCR as an engine does."""
    agent = Agent("bench-holder", host, shape, 1, shape.ring_blocks)
    for number in range(shape.ring_blocks):
        agent.memory.view[:] = block(shape.block_bytes, number)
        if not agent.wait(agent.kvcr.deposit({key_of(number): agent.place(0)})):
            cannot("a deposit failed")
    answer(agent.endpoint)
    while not select.select([sys.stdin], [], [], HOLDER_LOOK_S)[0]:
        list(agent.kvcr.poll_completed())


def reader(host: str, shape: Shape, endpoint: str) -> None:
    """Have blocks of the ring delivered."""
    agent = Agent("bench-reader", host, shape, shape.batch)
    kvcr = agent.kvcr
    keys = [key_of(number) for number in range(shape.ring_blocks)]
    places = [agent.place(i) for i in range(shape.batch)]
    hint = hint_of(endpoint, shape.ring_blocks)
    kvcr.submit_hint(hint, HINTED)

    def read(numbers: Sequence[int]) -> bool:
        blocks = {keys[number]: places[i] for i, number in enumerate(numbers)}
        if agent.wait(kvcr.deliver(blocks, HINTED)):
            return True
        kvcr.discard_hint(HINTED)  # it counts as failed from now on
        kvcr.submit_hint(hint, HINTED)
        return False

    serve(shape, agent.memory, read)


def hint_of(endpoint: str, blocks: int) -> Mapping[str, object]:
    """What a router would say: these blocks are there."""
    payload = {"source_control_endpoint": endpoint, "block_hashes": list(range(blocks))}
    action = {"action_type": "kv.fetch", "action_version": "1.0", "payload": payload}
    return {"protocol_version": "0.1", "actions": [action]}


def key_of(number: int) -> bytes:
    """The name of a block."""
    return number.to_bytes(8, "big")


if __name__ == "__main__":
    main("kvcr", holder, reader)
